//! The Mermaid map of services.

use expect_test::expect;
use outbox_runtime::{prelude::*, testing::EventMap};

use super::contracts::{depot, ignore, saga, service, shop};

#[test]
fn map_connects_aggregates_events_and_their_handlers() {
    let first = service().consumer("pack", |consumer| consumer.saga(saga::<depot::Packed>()));
    let second = service()
        .consumer("audit-log", |consumer| consumer.on(ignore::<Envelope>))
        .projection("sales", |projection| projection.on(ignore::<shop::Sold>));
    let map = EventMap::new(&first).service(&second).within(depot::MODULE);
    expect![[r#"
        flowchart LR
            aggregate_pact_depot["aggregate pact.depot"]
            event_X2aX(["all events"])
            event_pact_pack(["pact.pack"])
            event_pact_packed(["pact.packed"])
            event_pact_sold(["pact.sold"])
            consumer_auditX2dXlog[["consumer audit-log"]]
            projection_sales[("projection sales")]
            saga_packing{{"saga packing"}}
            aggregate_pact_depot --> event_pact_packed
            event_X2aX --> consumer_auditX2dXlog
            event_pact_packed --> saga_packing
            event_pact_sold --> projection_sales
            event_pact_sold --> saga_packing
            saga_packing --> event_pact_pack
    "#]]
    .assert_eq(&map.to_string());
}
