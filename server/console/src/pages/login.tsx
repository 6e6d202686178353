// Asks for an access token when the server requires one.

import { useState } from "preact/hooks";
import { ApiError, request, setToken } from "../api/http";
import { Button } from "../ui/controls";
import { ErrorNotice } from "../ui/layout";

export function LoginPage() {
  const [secret, setSecret] = useState("");
  const [error, setError] = useState<Error>();

  const signIn = async (event: Event) => {
    event.preventDefault();
    try {
      const headers = { authorization: `Bearer ${secret.trim()}` };
      await request("api/v3/configure/database", { format: "json" }, { headers });
    } catch (error) {
      // Any other response means that the token is valid, whatever its permissions are.
      if (!(error instanceof ApiError) || error.status === 401) return setError(error as Error);
    }
    setToken(secret.trim());
  };

  return (
    <main class="login">
      <form class="card form" onSubmit={signIn}>
        <img src="icon.svg" alt="" />
        <h1>Sign in to alluvium</h1>
        <p class="muted">
          This server requires an access token. An administrator can create one with{" "}
          <code>alluvium token create</code>.
        </p>
        <label>
          Access token
          <input
            type="password"
            autocomplete="off"
            autofocus
            required
            pattern="[ -~]+"
            value={secret}
            onInput={(event) => setSecret(event.currentTarget.value)}
          />
        </label>
        {error && <ErrorNotice error={error} />}
        <Button variant="primary" type="submit">
          Sign in
        </Button>
      </form>
    </main>
  );
}
