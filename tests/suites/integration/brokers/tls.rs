//! TLS and authentication. The servers use a private CA, and require a client certificate and a password.

use std::{fmt::Debug, path::Path, sync::Arc, time::Duration};

use outbox_brokers::{
    BrokerError, HttpPublisher, KafkaPublisher, KafkaSource, NatsPublisher, NatsSource, RabbitConnector,
    RabbitPublisher, RabbitSource, RedisPublisher, RedisSource, TlsConfig,
    async_nats::{ConnectOptions, jetstream},
    connect_nats, redis,
};
use outbox_runtime::transport::{PublishError, Publisher, Source};
use outbox_test_support::{Kind, TestDb, cli::outbox_ok, consumer::event, fixtures, relay::save_orders};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        RootCertStore, ServerConfig,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
        server::WebPkiClientVerifier,
    },
};

use super::http::Receiver;
use crate::brokers::server::{Server, Software, configure_tls};

const PASSWORD: &str = "p%40ss%2Fword";
const UNTRUSTED: &str = "UnknownIssuer";
const DEADLINE: Duration = Duration::from_secs(90);

fn url(scheme: &str, password: &str, port: u16) -> String {
    format!("{scheme}://shop:{password}@127.0.0.1:{port}")
}

fn trusted(dir: &Path) -> TlsConfig {
    TlsConfig::default().ca_file(dir.join("ca.pem")).client_certificate(dir.join("client.pem"), dir.join("client.key"))
}

fn untrusted(dir: &Path) -> TlsConfig {
    trusted(dir).ca_file(dir.join("other-ca.pem"))
}

#[track_caller]
fn assert_fails<T: Debug, E: Debug>(result: Result<T, E>, cause: &str) {
    let error = format!("{:?}", result.unwrap_err());
    assert!(error.contains(cause), "expected {cause}: {error}");
    assert!(!error.contains(PASSWORD) && !error.contains("p@ss"), "{error}");
}

/// A connection failure must count as an outage, because a rejection would quarantine the event.
async fn assert_unavailable(publisher: impl Publisher, cause: &str) {
    let result = publisher.publish(&event("1", 1)).await;
    assert!(matches!(result, Err(PublishError::Unavailable { .. })), "{result:?}");
    assert_fails(result, cause);
}

/// Acknowledges deliveries up to the first one for `aggregate_id`.
async fn receive(source: &mut impl Source, aggregate_id: &str) {
    loop {
        let incoming = timeout(DEADLINE, source.next()).await.unwrap().unwrap().unwrap();
        let is_expected = incoming.envelope().context.aggregate_id == aggregate_id;
        incoming.acknowledge().await.unwrap();
        if is_expected {
            return;
        }
    }
}

/// Sends one event with `outbox replay` and returns its aggregate ID.
async fn replay(url: &str, dir: &Path) -> String {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 1).await[0];
    db.run("DELETE FROM outbox_pending").await;
    let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(|name| dir.join(name).display().to_string());
    let args =
        ["replay", "--all-consumers", "--yes", "--to", url, "--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key];
    timeout(DEADLINE, Box::pin(outbox_ok(&db, &args))).await.unwrap();
    id.to_string()
}

/// Asserts that `source` receives one event from `publisher` and one from the command line.
async fn assert_delivers(publisher: impl Publisher, mut source: impl Source, url: &str, dir: &Path) {
    let publish = async {
        // RabbitMQ accepts events only after the source has declared its queues.
        while publisher.publish(&event("secure", 1)).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::join!(publish, receive(&mut source, "secure"));
    let id = replay(url, dir).await;
    receive(&mut source, &id).await;
}

/// Uses an explicit crypto provider, so that the clients under test find no default.
#[allow(deprecated, reason = "ring lacks post-quantum algorithms, but SeaORM already depends on it")]
fn acceptor(dir: &Path) -> TlsAcceptor {
    let provider = Arc::new(ring::default_provider());
    let certificate = |name: &str| CertificateDer::from_pem_file(dir.join(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.pem")).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build().unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join("server.key")).unwrap();
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = builder.with_client_cert_verifier(verifier).with_single_cert(vec![certificate("server.pem")], key);
    TlsAcceptor::from(Arc::new(config.unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats_authenticates_and_rejects_untrusted_certificate() {
    let server = Server::start_tls(Software::Nats).await;
    let dir = server.dir();
    let address = url("tls", PASSWORD, server.port);
    // This comes first, while the process has no default crypto provider.
    assert_fails(connect_nats(&address, ConnectOptions::new().connection_timeout(DEADLINE)).await, UNTRUSTED);
    let options = |tls: TlsConfig| tls.nats_options().unwrap().connection_timeout(DEADLINE);
    assert_fails(connect_nats(&address, options(untrusted(dir))).await, UNTRUSTED);
    assert_fails(connect_nats(&url("tls", "wrong", server.port), options(trusted(dir))).await, "Authorization");

    let client = connect_nats(&address, options(trusted(dir))).await.unwrap();
    let stream =
        jetstream::stream::Config { name: "outbox".into(), subjects: vec!["outbox.*".into()], ..Default::default() };
    jetstream::new(client.clone()).create_stream(stream).await.unwrap();
    assert_delivers(NatsPublisher::new(client.clone()), NatsSource::new(client).group("billing"), &address, dir).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn redis_authenticates_and_rejects_untrusted_certificate() {
    let server = Server::start_tls(Software::Redis).await;
    let dir = server.dir();
    let address = url("rediss", PASSWORD, server.port);
    let publisher = RedisPublisher::new;
    // This comes first, while the process has no default crypto provider.
    assert_unavailable(publisher(redis::Client::open(address.as_str()).unwrap()), UNTRUSTED).await;
    assert_unavailable(publisher(untrusted(dir).redis_client(&address).unwrap()), UNTRUSTED).await;
    let wrong_password = trusted(dir).redis_client(&url("rediss", "wrong", server.port)).unwrap();
    assert_unavailable(publisher(wrong_password), "WRONGPASS").await;

    let client = trusted(dir).redis_client(&address).unwrap();
    assert_delivers(publisher(client.clone()), RedisSource::new(client).group("billing"), &address, dir).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redis_source_rejects_untrusted_certificate_without_default_provider() {
    let server = Server::start_tls(Software::Redis).await;
    let client = redis::Client::open(url("rediss", PASSWORD, server.port)).unwrap();
    assert_fails(RedisSource::new(client).group("billing").next().await, UNTRUSTED);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rabbitmq_authenticates_and_rejects_untrusted_certificate() {
    let server = Server::start_tls(Software::RabbitMq).await;
    let dir = server.dir();
    let address = url("amqps", PASSWORD, server.port);
    let connector = RabbitConnector::with_tls(&address, &trusted(dir)).unwrap();
    let source = RabbitSource::new(connector.clone()).group("billing");
    assert_delivers(RabbitPublisher::new(connector), source, &address, dir).await;

    for (connector, cause) in [
        (RabbitConnector::new(&address), UNTRUSTED),
        (RabbitConnector::with_tls(&address, &untrusted(dir)).unwrap(), UNTRUSTED),
        (RabbitConnector::with_tls(url("amqps", "wrong", server.port), &trusted(dir)).unwrap(), "REFUSED"),
    ] {
        assert_unavailable(RabbitPublisher::new(connector), cause).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires OpenSSL"]
async fn webhook_authenticates_and_rejects_untrusted_certificate() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let files = configure_tls(port).await;
    let receiver = Receiver::start().await;
    let dir = files.path();
    let backend = receiver.address;
    let acceptor = acceptor(dir);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let handshake = acceptor.accept(client);
            tokio::spawn(async move {
                copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(backend).await?).await
            });
        }
    });
    let address = url("https", PASSWORD, port);
    assert_unavailable(HttpPublisher::new(&address).unwrap(), UNTRUSTED).await;
    assert_unavailable(HttpPublisher::with_tls(&address, &untrusted(dir)).unwrap(), UNTRUSTED).await;

    let publisher = HttpPublisher::with_tls(format!("https://127.0.0.1:{port}"), &trusted(dir)).unwrap();
    publisher.header("Authorization", "Bearer token").unwrap().publish(&event("secure", 1)).await.unwrap();
    let headers = receiver.take().headers;
    assert_eq!(headers["ce-subject"], "secure");
    assert_eq!(headers["authorization"], "Bearer token");

    let id = replay(&address, dir).await;
    let headers = receiver.take().headers;
    assert_eq!(headers["ce-subject"], id);
    assert_eq!(headers["authorization"], "Basic c2hvcDpwQHNzL3dvcmQ=");
}

#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_delivers_with_scram_over_tls() {
    let server = Server::start_tls(Software::Kafka).await;
    let config = |authority: &str, password: &str| {
        let mut config = TlsConfig::default().ca_file(server.dir().join(authority)).kafka_config().unwrap();
        config.set("bootstrap.servers", format!("127.0.0.1:{}", server.port));
        config.set("security.protocol", "sasl_ssl").set("sasl.mechanism", "SCRAM-SHA-512");
        config.set("sasl.username", "shop").set("sasl.password", password);
        config
    };
    let valid = config("ca.pem", "p@ss/word");
    super::kafka::create_topic(&valid, "outbox", 1).await;
    for invalid in [config("ca.pem", "p@ss/wrong"), config("other-ca.pem", "p@ss/word")] {
        assert_unavailable(KafkaPublisher::new(invalid).unwrap(), "Broker transport failure").await;
    }
    KafkaPublisher::new(valid.clone()).unwrap().publish(&event("secure", 1)).await.unwrap();
    let mut source = KafkaSource::new(valid, &["outbox"]).unwrap();
    timeout(DEADLINE, source.connect(&super::reordering("billing"))).await.unwrap().unwrap();
    receive(&mut source, "secure").await;
}

/// The mock cluster supports neither TLS nor SCRAM, so this test ends after the TLS handshake.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires OpenSSL"]
async fn kafka_accepts_scram_settings_and_rejects_untrusted_certificate() {
    let files = configure_tls(0).await;
    let dir = files.path();
    for (tls, is_trusted) in [(trusted(dir), true), (untrusted(dir), false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = tls.kafka_config().unwrap();
        config.set("bootstrap.servers", listener.local_addr().unwrap().to_string());
        config.set("security.protocol", "sasl_ssl").set("sasl.mechanism", "SCRAM-SHA-512");
        config.set("sasl.username", "shop").set("sasl.password", "secret");
        // An idempotent producer connects immediately to obtain its ID.
        let _publisher = KafkaPublisher::new(config).unwrap();
        let (client, _) = timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
        let handshake = acceptor(dir).accept(client).await.map(drop);
        assert_eq!(handshake.is_ok(), is_trusted, "{handshake:?}");
    }
}

#[test]
fn plaintext_url_is_rejected() {
    let tls = TlsConfig::default();
    assert_fails(tls.redis_client(&url("redis", PASSWORD, 1)), "rediss://");
    assert_fails(RabbitConnector::with_tls(url("amqp", PASSWORD, 1), &tls), "amqps://");
    assert_fails(HttpPublisher::with_tls(url("http", PASSWORD, 1), &tls), "https://");
}

#[test]
fn missing_or_empty_file_is_named() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    for file in [empty.path(), Path::new("missing.pem")] {
        for tls in [TlsConfig::default().ca_file(file), TlsConfig::default().client_certificate(file, file)] {
            for error in [
                tls.kafka_config().err(),
                tls.nats_options().err(),
                tls.redis_client("rediss://127.0.0.1").err(),
                RabbitConnector::with_tls("amqps://127.0.0.1", &tls).err(),
                HttpPublisher::with_tls("https://127.0.0.1", &tls).err(),
            ] {
                assert!(matches!(&error, Some(BrokerError::TlsFile { path, .. }) if path == file), "{error:?}");
            }
        }
    }
}
