// Entry point of the console.
//
// A folder imports only those below it: pages > ui > state > api. The folder `map` is a bundle of
// its own, from which the others import only types.

import { render } from "preact";
import { monitorConnection } from "./api/http";
import { App } from "./app";

void monitorConnection();
render(<App />, document.getElementById("app")!);
