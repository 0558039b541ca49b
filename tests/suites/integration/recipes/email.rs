//! Sending email with `lettre`, to a real SMTP server.

// ANCHOR: imports
use std::time::Duration;

use lettre::{
    Address, AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor, message::header::ContentType,
    transport::smtp,
};
use outbox_runtime::{
    consumer::{permanent, safe, unavailable},
    prelude::*,
};
use sea_orm::{ColumnTrait as _, EntityTrait as _, QueryFilter as _, sea_query::Expr};

// ANCHOR_END: imports
use outbox_runtime::testing::{ProblemKind, TestService};
use outbox_test_support::{
    TestDb,
    retention::age,
    test_service::{DAY, HOUR, assert_problem, calls, service},
    wait::within,
};
use tokio::io::{AsyncBufReadExt as _, BufReader};

mod members {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "members")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub undeliverable: bool,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

// ANCHOR: events
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "member.registered", version = 1, redact(email))]
pub struct Registered {
    pub email: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "member.password_changed", version = 1, redact(email))]
pub struct PasswordChanged {
    pub email: String,
}

#[aggregate(name = "member", key = i64, events(Registered, PasswordChanged))]
pub struct Member;
// ANCHOR_END: events

// ANCHOR: consumer
type Smtp = AsyncSmtpTransport<Tokio1Executor>;

fn mail(consumer: ConsumerBuilder, smtp: Smtp) -> ConsumerBuilder {
    consumer
        .unordered()
        .inbox_retention(Duration::from_hours(30 * 24))
        .skip_effects_for_erased_events()
        .stores_no_personal_data()
        .effects(move |event: MemberEvent, _: Delivery, effects: Effects| send(smtp, event, effects))
        .on_give_up(mark_undeliverable)
}

async fn send(smtp: Smtp, event: MemberEvent, effects: Effects) -> anyhow::Result<()> {
    let (address, subject, body) = match event {
        MemberEvent::Registered(event) => (event.email, "Welcome", "Your account is ready."),
        MemberEvent::PasswordChanged(event) => (event.email, "Security notice", "Your password was changed."),
    };
    // Parse an `Address`, because a `Mailbox` also accepts `"ada@corp.example" <eve@evil.example>`.
    let address: Address = address.parse().map_err(permanent)?;
    let message = Message::builder()
        .message_id(Some(format!("<{}@shop.example>", effects.key("send"))))
        .from("Shop <hello@shop.example>".parse()?)
        .to(address.into())
        .subject(subject)
        .header(ContentType::TEXT_PLAIN)
        .body(body.to_owned())?;
    let client = smtp.clone();
    let call = async move || Ok(client.send(message).await.map(drop).map_err(without_reply)?);
    let Err(error) = effects.at_least_once("send", call).await else { return Ok(()) };
    // A failure counts as an attempt only if the server accepts a connection and the login.
    match tokio::time::timeout(Duration::from_secs(10), smtp.test_connection()).await {
        Ok(Ok(true)) => Err(error.into()),
        _ => Err(unavailable(error)),
    }
}

async fn mark_undeliverable(_: MemberEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let id: i64 = delivery.aggregate_key()?;
    let update = members::Entity::update_many().col_expr(members::Column::Undeliverable, Expr::value(true));
    update.filter(members::Column::Id.eq(id)).exec(tx).await?;
    Ok(())
}

/// Removes the text of the server's reply, which often quotes the address. Errors are logged and stored.
fn without_reply(error: smtp::Error) -> anyhow::Error {
    match error.status() {
        // The server demands a login, or has refused it.
        Some(status) if matches!(u16::from(status), 530..=539) => {
            unavailable(safe(format!("the login failed with {status}")))
        }
        Some(status) => safe(format!("the mail server returned {status}")),
        None if error.is_response() => safe("the mail server's reply is malformed"),
        None => error.into(),
    }
}
// ANCHOR_END: consumer

struct Server {
    dir: tempfile::TempDir,
    smtp: Smtp,
    port: u16,
    _process: tokio::process::Child,
}

impl Server {
    async fn start() -> Self {
        let packages = std::env::var("OUTBOX_TEST_AIOSMTPD").expect("tests/run installs aiosmtpd");
        let dir = tempfile::tempdir().unwrap();
        let mut process = tokio::process::Command::new("python3")
            .args(["-c", include_str!("smtp_server.py")])
            .env("PYTHONPATH", packages)
            .current_dir(&dir)
            .stdout(std::process::Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let line = within(BufReader::new(process.stdout.take().unwrap()).lines().next_line()).await.unwrap();
        let port = line.expect("the server should print its port").parse().unwrap();
        Self { dir, smtp: client(port, Some("secret")), port, _process: process }
    }

    async fn deploy(&self, db: &TestDb) -> TestService {
        db.create_table(members::Entity).await;
        db.run("INSERT INTO members VALUES (1, false)").await;
        deploy(db, self.smtp.clone()).await
    }

    fn set(&self, file: &str, text: Option<&str>) {
        let path = self.dir.path().join(file);
        text.map_or_else(|| std::fs::remove_file(&path), |text| std::fs::write(&path, text)).unwrap();
    }

    /// Returns a header of each message that the server has accepted.
    fn received(&self, header: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.dir.path().join("received")).unwrap_or_default();
        text.lines().filter_map(|line| line.strip_prefix(header)?.strip_prefix(": ")).map(str::to_owned).collect()
    }
}

fn client(port: u16, password: Option<&str>) -> Smtp {
    let builder = Smtp::builder_dangerous("127.0.0.1").port(port);
    password.into_iter().fold(builder, |builder, password| builder.credentials(("shop", password).into())).build()
}

async fn deploy(db: &TestDb, smtp: Smtp) -> TestService {
    TestService::new(service(db).consumer("mail", move |consumer| mail(consumer, smtp))).await.unwrap()
}

async fn is_undeliverable(db: &TestDb) -> bool {
    db.count("SELECT count(*) FROM members WHERE undeliverable").await == 1
}

async fn register(db: &TestDb, email: &str) {
    let event = Registered { email: email.into() };
    transact(&db.conn, async |tx| anyhow::Ok(Member::append(tx, 1, event.clone()).await?)).await.unwrap();
}

async fn change_password(db: &TestDb) {
    let event = PasswordChanged { email: "ada@example.com".into() };
    transact(&db.conn, async |tx| anyhow::Ok(Member::append(tx, 1, event.clone()).await?)).await.unwrap();
}

#[databases(postgres, extended(mariadb))]
async fn outage_of_ten_minutes_loses_no_email(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    server.set("down", Some(""));
    register(&db, "ada@example.com").await;
    let transcript =
        assert_problem(app.advance(HOUR / 6).await, "mail", ProblemKind::Failing, "the mail server returned 451");
    server.set("down", None);
    app.advance(7 * DAY).await.unwrap();
    change_password(&db).await;
    app.settle().await.unwrap();
    assert_eq!(server.received("Subject"), ["Welcome", "Security notice"]);
    assert_eq!(server.received("To"), ["ada@example.com"; 2]);
    let key = uuid::Uuid::new_v5(&transcript.events::<Envelope>()[0].context.event_id, b"send/mail");
    assert_eq!(server.received("Message-ID")[0], format!("<{key}@shop.example>"));
}

#[databases(postgres)]
async fn failed_connection_or_login_gives_up_no_email(db: TestDb) {
    let server = Server::start().await;
    drop(server.deploy(&db).await);
    // The port is reserved, but refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    register(&db, "ada@example.com").await;
    for (port, password, error) in [
        (closed.local_addr().unwrap().port(), Some("secret"), "Connection error"),
        (server.port, Some("wrong"), "the login failed with 535"),
        (server.port, None, "the login failed with 530"),
    ] {
        let app = deploy(&db, client(port, password)).await;
        assert_problem(app.advance(DAY).await, "mail", ProblemKind::Failing, error);
        assert_eq!(
            db.texts("SELECT reason FROM outbox_consumer_parked WHERE attempt_count = 0").await,
            ["unavailable"]
        );
    }
    deploy(&db, server.smtp.clone()).await.advance(HOUR / 60).await.unwrap();
    assert_eq!(server.received("Subject"), ["Welcome"]);
    assert!(!is_undeliverable(&db).await);
}

#[databases(extended(postgres))]
async fn erased_member_gets_no_email(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    register(&db, "ada@example.com").await;
    transact(&db.conn, async |tx| anyhow::Ok(Member::erase(tx, 1).await?)).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(server.received("To"), [""; 0]);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_omissions WHERE only_effects").await, 1);
}

#[databases(extended(postgres))]
async fn refused_email_delays_no_other_email_of_its_member(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    server.set("refused", Some("Welcome"));
    register(&db, "ada@example.com").await;
    change_password(&db).await;
    assert_problem(app.settle().await, "mail", ProblemKind::Failing, "the mail server returned 554");
    assert_eq!(server.received("Subject"), ["Security notice"]);
    assert!(!is_undeliverable(&db).await);
    let transcript = app.advance(DAY).await.unwrap().to_string();
    assert!(transcript.contains("mail gave up #1") && is_undeliverable(&db).await, "{transcript}");
    change_password(&db).await;
    app.settle().await.unwrap();
    assert_eq!(server.received("Subject"), ["Security notice"; 2]);
}

#[databases(postgres)]
async fn malformed_address_is_given_up_at_once(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    register(&db, "ada").await;
    let transcript = app.settle().await.unwrap();
    assert!(transcript.to_string().contains("mail gave up #1 member.registered: permanent error"), "{transcript}");
    assert!(calls(&transcript).is_empty() && is_undeliverable(&db).await);
}

#[databases(postgres)]
async fn text_with_more_than_an_address_is_given_up_at_once(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    let texts = [
        r#""ada@corp.example" <eve@evil.example>"#,
        "<eve@evil.example>",
        "ada@corp.example, eve@evil.example",
        "ada@corp.example\r\nBcc: eve@evil.example",
    ];
    for text in texts {
        register(&db, text).await;
    }
    let transcript = app.settle().await.unwrap().to_string();
    assert_eq!(server.received("To"), [""; 0]);
    assert_eq!(transcript.matches("mail gave up").count(), 4, "{transcript}");
}

#[databases(postgres)]
async fn errors_do_not_quote_the_reply(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    for address in ["unknown@example.com", "garbled@example.com"] {
        register(&db, address).await;
    }
    app.expect_problem("mail").settle().await.unwrap();
    for column in [
        "last_error FROM outbox_consumer_parked",
        "last_error FROM outbox_consumer_effects",
        "error FROM outbox_consumer_attempts",
    ] {
        let errors = db.texts(&format!("SELECT {column} ORDER BY aggregate_sequence")).await;
        let [refused, garbled] = &errors[..] else { panic!("{errors:?}") };
        assert!(!errors.concat().contains("example.com"), "{errors:?}");
        assert!(refused.ends_with("returned 550") && garbled.ends_with("is malformed"), "{errors:?}");
    }
}

#[databases(postgres)]
async fn inbox_rows_expire(db: TestDb) {
    let server = Server::start().await;
    let app = server.deploy(&db).await;
    register(&db, "ada@example.com").await;
    app.settle().await.unwrap();
    drop(app);
    assert_eq!(db.rows("outbox_consumer_processed").await, 1);
    age(&db, "outbox_consumer_processed", "processed_at", 31 * 24, "1 = 1").await;
    let smtp = server.smtp.clone();
    let _service = service(&db).consumer("mail", move |consumer| mail(consumer, smtp)).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_processed", 0).await;
}
