//! Creates the library's tables, and runs the consumers.

use loco_rs::prelude::*;
use outbox_runtime::{Service, ServiceBuilder};
use serde::Deserialize;
use tokio::{sync::oneshot, task::JoinHandle};

use crate::consumers::kitchen;

// ANCHOR: initializer
/// Configures the service, for the initializer and for tests.
pub fn service(ctx: &AppContext) -> ServiceBuilder {
    Service::builder(ctx.db.clone()).consumer(kitchen::NAME, kitchen::configure)
}

pub struct Outbox;

#[derive(Deserialize)]
struct Settings {
    run_outbox: bool,
}

struct Running {
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

#[async_trait]
impl Initializer for Outbox {
    fn name(&self) -> String {
        "outbox".to_owned()
    }

    // Unlike `after_routes`, this also runs in a worker process.
    async fn before_run(&self, ctx: &AppContext) -> Result<()> {
        outbox_runtime::migrate(&ctx.db).await.map_err(Error::wrap)?;
        if !ctx.config.settings::<Settings>()?.run_outbox {
            return Ok(());
        }
        let service = service(ctx).start().await.map_err(Error::wrap)?;

        let (shutdown, requested) = oneshot::channel();
        let task = tokio::spawn(async move {
            // The service logs its error. Without the exit, Loco would keep running while no event is delivered.
            if service.run_until(requested).await.is_err() {
                std::process::exit(1);
            }
        });
        ctx.shared_store.insert(Running { shutdown, task });
        Ok(())
    }
}

/// Stops the service gracefully, if this process runs it.
pub async fn stop(ctx: &AppContext) {
    if let Some(Running { shutdown, task }) = ctx.shared_store.remove::<Running>() {
        drop(shutdown);
        let _ = task.await;
    }
}
// ANCHOR_END: initializer
