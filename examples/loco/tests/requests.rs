use axum::http::StatusCode;
use loco_example::{
    app::App,
    initializers::outbox,
    models::{orders, tickets},
};
use loco_rs::{prelude::data, testing::prelude::request_with_create_db};
use outbox_runtime::testing::TestService;

// ANCHOR: test
#[tokio::test]
async fn placing_an_order_creates_a_ticket() {
    request_with_create_db::<App, _, _>(|request, ctx| async move {
        let app = TestService::new(outbox::service(&ctx)).await.unwrap();
        let order: orders::Model = request.post("/api/orders").json(&data!({ "dish": "soup" })).await.json();
        request.get("/api/tickets").await.assert_json(&data!([]));

        assert_eq!(app.settle().await.unwrap().deliveries().len(), 1);

        let ticket = data!({ "id": 1, "order_id": order.id, "dish": "soup" });
        request.get("/api/tickets").await.assert_json(&data!([ticket]));
    })
    .await;
}
// ANCHOR_END: test

#[tokio::test]
async fn stale_revision_is_a_conflict_and_emits_nothing() {
    request_with_create_db::<App, _, _>(|request, ctx| async move {
        let app = TestService::new(outbox::service(&ctx)).await.unwrap();
        let order: orders::Model = request.post("/api/orders").json(&data!({ "dish": "soup" })).await.json();
        let path = format!("/api/orders/{}", order.id);

        for (dish, status) in [("salad", StatusCode::OK), ("pie", StatusCode::CONFLICT)] {
            request.put(&path).json(&data!({ "dish": dish, "revision": order.revision })).await.assert_status(status);
        }

        assert_eq!(app.settle().await.unwrap().deliveries().len(), 2);
        let tickets: Vec<tickets::Model> = request.get("/api/tickets").await.json();
        assert_eq!(tickets.into_iter().map(|ticket| ticket.dish).collect::<Vec<_>>(), ["soup", "salad"]);
    })
    .await;
}

#[tokio::test]
async fn changing_an_unknown_order_is_not_found() {
    request_with_create_db::<App, _, _>(|request, _| async move {
        let response = request.put("/api/orders/1").json(&data!({ "dish": "pie", "revision": 1 })).await;
        response.assert_status_not_found();
        // Loco also returns 404 for an unknown route.
        response.assert_json(&data!({ "error": "not_found", "description": "Resource was not found" }));
    })
    .await;
}
