use outbox_runtime::prelude::*;

fn configure(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.effects(async |_: Envelope, _: Delivery, _: Effects| Ok(()))
}

fn main() {
    let _ = configure;
}
