//! The function that runs in the transaction of each page.

use futures_util::future::BoxFuture;

use super::report::Page;
use crate::db::Tx;

/// An async function or closure for [`before_commit`](crate::aggregate::ModifyEach::before_commit).
// The `AsyncFnOnce` supertrait lets the compiler infer the signature of a closure.
#[diagnostic::on_unimplemented(
    message = "this function cannot be passed to `before_commit`",
    label = "expected `async fn(Page<{K}>, &Tx) -> anyhow::Result<()>`"
)]
pub trait PageHook<K>: AsyncFnOnce(Page<K>, &Tx) -> anyhow::Result<()> + Clone + Send + Sync + 'static {
    #[doc(hidden)]
    fn __call<'t>(&self, page: Page<K>, tx: &'t Tx) -> BoxFuture<'t, anyhow::Result<()>>;
}

impl<K, F> PageHook<K> for F
where
    F: AsyncFnOnce(Page<K>, &Tx) -> anyhow::Result<()> + Clone + Send + Sync + 'static,
    F: for<'t> SendHook<'t, K>,
{
    fn __call<'t>(&self, page: Page<K>, tx: &'t Tx) -> BoxFuture<'t, anyhow::Result<()>> {
        self.clone().call_boxed(page, tx)
    }
}

/// Requires a hook's future to be `Send`, which a bound on `AsyncFnOnce` cannot express.
#[allow(unreachable_pub, reason = "appears in the bounds of a public impl")]
pub trait SendHook<'t, K> {
    fn call_boxed(self, page: Page<K>, tx: &'t Tx) -> BoxFuture<'t, anyhow::Result<()>>;
}

impl<'t, K, F, Fut> SendHook<'t, K> for F
where
    F: FnOnce(Page<K>, &'t Tx) -> Fut,
    Fut: Future<Output = anyhow::Result<()>> + Send + 't,
{
    fn call_boxed(self, page: Page<K>, tx: &'t Tx) -> BoxFuture<'t, anyhow::Result<()>> {
        Box::pin(self(page, tx))
    }
}
