//! How to implement the asynchronous traits of DataFusion and tonic without `#[async_trait]`.
//!
//! The attribute adds lifetime bounds to each method. Under such bounds, rustc does not use its
//! global cache when it proves that the method's future is `Send`, so it walks all types of plans,
//! expressions and syntax trees again for every method (rust-lang/rust#157595). That took half of
//! the compile time of `query` and `server`, and `clippy.toml` bans the attribute.
//!
//! Write the signature that the attribute would generate, with one lifetime per reference, and keep
//! `async` out of its body. Return [`ready`], or call a function without bounds that builds the
//! future:
//!
//! ```text
//! fn table<'s, 'n, 'f>(&'s self, name: &'n str) -> BoxFuture<'f, Result<Table>>
//! where 's: 'f, 'n: 'f, Self: 'f {
//!     self.load_table(name)
//! }
//!
//! fn load_table<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Table>> {
//!     Box::pin(async move { … })
//! }
//! ```

use datafusion::common::Result;
use futures::future::BoxFuture;

/// Returns a future that is ready with `result`.
pub fn ready<'a, T: Send + 'a>(result: Result<T>) -> BoxFuture<'a, Result<T>> {
    Box::pin(std::future::ready(result))
}
