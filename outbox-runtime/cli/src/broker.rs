//! Creates the publisher of `outbox relay` and `outbox replay`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, builder::NonEmptyStringValueParser};
use outbox_brokers::TlsConfig;
use outbox_runtime::{
    BoxError,
    event::CloudEvents,
    transport::{BoxPublisher, DatabaseTransport, Publisher as _},
};
use sea_orm::DatabaseConnection;
use tokio::{net::TcpStream, time::timeout};

use super::options::parse_destination;

/// The value of `--to` that selects the database transport.
pub(super) const DATABASE: &str = "database";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(derive_more::Debug, Args)]
pub(super) struct BrokerArgs {
    /// Broker URL, the name of a publisher registered by this program, or `database` to replay events to the feed
    #[arg(long, value_name = "URL", env = "OUTBOX_BROKER_URL", hide_env_values = true)]
    #[debug(skip)]
    pub(super) to: String,
    /// Topic, subject prefix, exchange or stream; defaults to `outbox`
    #[arg(long, value_name = "NAME", env = "OUTBOX_DESTINATION", value_parser = parse_destination)]
    pub(super) destination: Option<String>,
    /// Base64 secret of at least 24 bytes for signing webhook requests, with an optional `whsec_` prefix
    #[arg(long, value_name = "SECRET", env = "OUTBOX_WEBHOOK_SECRET", hide_env_values = true)]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    #[debug(skip)]
    pub(super) webhook_secret: Option<String>,
    /// CloudEvents `source` attribute; defaults to `urn:outbox:` and the aggregate type
    #[arg(long, value_name = "URI", env = "OUTBOX_SOURCE", value_parser = NonEmptyStringValueParser::new())]
    pub(super) source: Option<String>,
    /// Send the CloudEvents attributes in the body instead of in headers; implied by --webhook-secret
    #[arg(long, env = "OUTBOX_STRUCTURED")]
    pub(super) structured: bool,
    /// Redis replicas that must confirm each event; defaults to 1 with Sentinel or Cluster
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MIN_REPLICAS")]
    pub(super) min_replicas: Option<usize>,
    /// PEM file with the certificate authority of the broker
    #[arg(long, value_name = "FILE", env = "OUTBOX_TLS_CA")]
    pub(super) tls_ca: Option<PathBuf>,
    /// PEM file with a client certificate for the broker
    #[arg(long, value_name = "FILE", env = "OUTBOX_TLS_CERT", requires = "tls_key")]
    pub(super) tls_cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate
    #[arg(long, value_name = "FILE", env = "OUTBOX_TLS_KEY", requires = "tls_cert")]
    pub(super) tls_key: Option<PathBuf>,
}

/// How to connect to NATS. The other clients always connect in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connect {
    /// Fails if the server is unavailable.
    Immediately,
    /// Retries indefinitely, so that only invalid arguments cause an error.
    InBackground,
}

/// Returns the registered publisher or the database transport named by `--to`, or else creates one from that URL.
#[cfg_attr(
    not(feature = "nats"),
    allow(clippy::unused_async, unused_variables, reason = "only NATS connects here and uses every setting")
)]
pub(super) async fn publisher(
    db: &DatabaseConnection,
    args: &BrokerArgs,
    registered: &[(String, BoxPublisher)],
    connect: Connect,
) -> Result<BoxPublisher, BoxError> {
    let to = args.to.as_str();
    let tls = tls_config(args);
    let format = cloud_events(args);
    let scheme = to.split_once("://").map_or("", |(scheme, _)| scheme);
    if tls != TlsConfig::default() && !TLS_SCHEMES.contains(&scheme) {
        let schemes = TLS_SCHEMES.join(", ");
        return Err(format!("--tls-ca and --tls-cert require a URL with one of these schemes: {schemes}").into());
    }
    let is_webhook = matches!(scheme, "http" | "https");
    if args.webhook_secret.is_some() && !is_webhook {
        return Err("--webhook-secret requires an http:// or https:// URL".into());
    }
    if args.destination.is_some() && is_webhook {
        return Err("--destination does not apply to a webhook; put the path in the URL".into());
    }
    if args.min_replicas.is_some_and(|count| count > 0) && !scheme.starts_with("redis") {
        return Err("--min-replicas requires a Redis URL".into());
    }
    let named = registered.iter().find(|(name, _)| name == to).map(|(_, publisher)| publisher.clone());
    if let Some(publisher) = named.or_else(|| (to == DATABASE).then(|| DatabaseTransport::new(db.clone()).boxed())) {
        if args.destination.is_some() || args.source.is_some() || args.structured {
            return Err(format!("--destination, --source and --structured do not apply to `{to}`").into());
        }
        return Ok(publisher);
    }
    let destination = args.destination.as_deref().unwrap_or("outbox");
    match scheme {
        #[cfg(feature = "nats")]
        "nats" | "tls" => {
            let options = if scheme == "tls" { tls.nats_options()? } else { async_nats::ConnectOptions::new() };
            let options = if connect == Connect::InBackground { options.retry_on_initial_connect() } else { options };
            let client = outbox_brokers::connect_nats(to, options).await?;
            // Wait briefly for the connection, so that a normal start is not reported as an outage.
            let _ = timeout(Duration::from_secs(1), client.flush()).await;
            Ok(outbox_brokers::NatsPublisher::new(client).fixed_subject(destination).format(format).boxed())
        }
        #[cfg(not(feature = "redis-tls"))]
        "rediss" => Err("rediss:// requires the Cargo feature `redis-tls`".into()),
        #[cfg(feature = "redis-tls")]
        "rediss" => Ok(redis_publisher(tls.redis_client(to)?, args).fixed_stream(destination).format(format).boxed()),
        #[cfg(feature = "redis")]
        "redis" => Ok(redis_publisher(redis::Client::open(to)?, args).fixed_stream(destination).format(format).boxed()),
        #[cfg(feature = "redis")]
        "redis+cluster" | "rediss+cluster" | "redis+sentinel" | "rediss+sentinel" => {
            Ok(redis_publisher(redis_connector(to)?, args).fixed_stream(destination).format(format).boxed())
        }
        #[cfg(feature = "rabbitmq")]
        "amqp" | "amqps" => {
            use outbox_brokers::RabbitConnector;

            // The connector would report an invalid URL as an outage.
            let _ = to.parse::<lapin::uri::AMQPUri>().map_err(|error| format!("invalid RabbitMQ URL: {error}"))?;
            let connector =
                if scheme == "amqps" { RabbitConnector::with_tls(to, &tls)? } else { RabbitConnector::new(to) };
            Ok(outbox_brokers::RabbitPublisher::new(connector).fixed_exchange(destination).format(format).boxed())
        }
        #[cfg(not(feature = "kafka-tls"))]
        "kafkas" => Err("kafkas:// requires the Cargo feature `kafka-tls`".into()),
        #[cfg(feature = "kafka-tls")]
        "kafkas" => {
            let config = kafka_config(to, tls.kafka_config()?)?;
            Ok(outbox_brokers::KafkaPublisher::new(config)?.fixed_topic(destination).format(format).boxed())
        }
        #[cfg(feature = "kafka")]
        "kafka" => {
            let config = kafka_config(to, rdkafka::ClientConfig::new())?;
            Ok(outbox_brokers::KafkaPublisher::new(config)?.fixed_topic(destination).format(format).boxed())
        }
        #[cfg(feature = "http")]
        "http" | "https" => {
            use outbox_brokers::HttpPublisher;

            let mut http = if scheme == "https" { HttpPublisher::with_tls(to, &tls)? } else { HttpPublisher::new(to)? };
            if let Some(secret) = &args.webhook_secret {
                http = http.signed(secret).map_err(|_| "--webhook-secret must be at least 24 bytes in base64")?;
            }
            Ok(http.format(format).boxed())
        }
        #[cfg(not(feature = "aws"))]
        "" if to.starts_with("arn:") => Err("an ARN requires the Cargo feature `aws`".into()),
        #[cfg(feature = "aws")]
        "" if to.starts_with("arn:") => {
            if args.destination.is_some() {
                return Err("--destination does not apply to an ARN, which names the topic or queue".into());
            }
            let config = Box::pin(outbox_brokers::aws_config_loader().load()).await;
            Ok(outbox_brokers::AwsPublisher::new(&config, to)?.format(format).boxed())
        }
        _ => Err(unknown_broker(to, registered)),
    }
}

/// Checks that a server in the URL accepts a TCP connection. Most clients only connect when they first publish.
pub(super) async fn check_reachable(url: &str) -> Result<(), BoxError> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let has_proxy = |scheme: &str| {
        let name = format!("{scheme}_proxy");
        [name.to_uppercase(), name].iter().any(|name| std::env::var_os(name).is_some())
    };
    let default_port = match scheme {
        // The host may only be reachable through the proxy.
        "http" | "https" if has_proxy(scheme) || has_proxy("all") => return Ok(()),
        "http" => 80,
        "https" => 443,
        "amqp" => 5672,
        "amqps" => 5671,
        "redis" | "rediss" | "redis+cluster" | "rediss+cluster" | "redis+sentinel" | "rediss+sentinel" => 6379,
        "kafka" | "kafkas" => 9092,
        // NATS has already connected, and an ARN, a registered publisher or the database transport has no address.
        _ => return Ok(()),
    };
    // A Kafka password may contain `/`, and the path of another URL may contain `@`.
    let rest = if scheme.starts_with("kafka") { rest.rsplit('@').next().unwrap_or_default() } else { rest };
    let hosts = rest.split(['/', '?', '#']).next().and_then(|authority| authority.rsplit('@').next());
    let hosts: Vec<&str> = hosts.unwrap_or_default().split(',').collect();
    let mut failures = Vec::new();
    for host in hosts {
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let host = if host.is_empty() { "localhost" } else { host };
        let address = if has_port { host.to_owned() } else { format!("{host}:{default_port}") };
        let result = timeout(CONNECT_TIMEOUT, TcpStream::connect(address.clone())).await;
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(_) => return Ok(()),
            Err(error) => failures.push(format!("{address}: {error}")),
        }
    }
    Err(format!("cannot reach the broker at {}", failures.join("; ")).into())
}

fn unknown_broker(to: &str, registered: &[(String, BoxPublisher)]) -> BoxError {
    let names = registered.iter().map(|(name, _)| name.as_str()).chain([DATABASE]).chain(SCHEMES.iter().copied());
    let names = names.collect::<Vec<_>>().join(", ");
    // Show only the scheme, name or host. The path and query of a webhook can contain secrets too.
    let name = to.split_once("://").map_or(to, |(scheme, _)| scheme);
    let name = name.rsplit('@').next().and_then(|host| host.split(['/', '?']).next()).unwrap_or_default();
    format!("unknown broker `{name}`; available: {names}; other brokers require their Cargo feature").into()
}

fn cloud_events(args: &BrokerArgs) -> CloudEvents {
    let mut format = CloudEvents::default();
    if let Some(source) = &args.source {
        format = format.source(source.as_str());
    }
    if args.structured { format.structured() } else { format }
}

fn tls_config(args: &BrokerArgs) -> TlsConfig {
    let mut tls = TlsConfig::default();
    if let Some(ca) = &args.tls_ca {
        tls = tls.ca_file(ca);
    }
    if let (Some(certificate), Some(key)) = (&args.tls_cert, &args.tls_key) {
        tls = tls.client_certificate(certificate, key);
    }
    tls
}

/// Applies `kafka[s]://[user:password@]host:port[,host:port][?mechanism=NAME]`. URL parsers reject the list of hosts.
#[cfg(feature = "kafka")]
fn kafka_config(url: &str, mut config: rdkafka::ClientConfig) -> Result<rdkafka::ClientConfig, BoxError> {
    const INVALID: &str = "invalid Kafka URL; expected `host:port` or `user:password@host:port[?mechanism=NAME]`";
    let (scheme, mut servers) = url.split_once("://").ok_or(INVALID)?;
    if let Some((credentials, rest)) = servers.rsplit_once('@') {
        let (user, password) = credentials.split_once(':').ok_or(INVALID)?;
        let (hosts, mechanism) = rest.split_once("?mechanism=").unwrap_or((rest, "SCRAM-SHA-512"));
        servers = hosts;
        config.set("security.protocol", if scheme == "kafkas" { "sasl_ssl" } else { "sasl_plaintext" });
        config.set("sasl.mechanism", mechanism);
        for (name, value) in [("sasl.username", user), ("sasl.password", password)] {
            config.set(name, percent_encoding::percent_decode_str(value).decode_utf8()?);
        }
    }
    let servers = servers.trim_end_matches('/');
    if servers.is_empty() || servers.contains(['/', '?']) {
        return Err(INVALID.into());
    }
    config.set("bootstrap.servers", servers);
    Ok(config)
}

#[cfg(feature = "redis")]
fn redis_publisher(
    connector: impl Into<outbox_brokers::RedisConnector>,
    args: &BrokerArgs,
) -> outbox_brokers::RedisPublisher {
    let publisher = outbox_brokers::RedisPublisher::new(connector);
    match args.min_replicas {
        Some(count) => publisher.min_replicas(count),
        None => publisher,
    }
}

/// Parses `redis[s]+cluster://[user:password@]host:port[,host:port]`, or the same with `+sentinel` and `/SERVICE`.
#[cfg(feature = "redis")]
fn redis_connector(url: &str) -> Result<outbox_brokers::RedisConnector, BoxError> {
    use outbox_brokers::RedisConnector;
    use redis::{
        IntoConnectionInfo as _, TlsMode,
        cluster::ClusterClient,
        sentinel::{SentinelClient, SentinelNodeConnectionInfo, SentinelServerType},
    };

    const INVALID: &str = "invalid Redis URL; expected `redis+cluster://HOSTS` or `redis+sentinel://HOSTS/SERVICE`";
    let (scheme, rest) = url.split_once('+').ok_or(INVALID)?;
    let (deployment, rest) = rest.split_once("://").ok_or(INVALID)?;
    let (credentials, rest) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
    let (hosts, service) = rest.split_once('/').unwrap_or((rest, ""));
    let urls = |prefix: &str| hosts.split(',').map(|host| format!("{scheme}://{prefix}{host}")).collect::<Vec<_>>();
    match (deployment, service.is_empty()) {
        ("cluster", true) => Ok(RedisConnector::cluster(ClusterClient::builder(urls(credentials)))?),
        ("sentinel", false) => {
            // The credentials are those of the primary, whose address comes from Sentinel.
            let login = format!("redis://{credentials}localhost").into_connection_info()?.redis_settings().clone();
            let mut primary = SentinelNodeConnectionInfo::default().set_redis_connection_info(login);
            if scheme == "rediss" {
                primary = primary.set_tls_mode(TlsMode::Secure);
            }
            let name = String::from(service);
            let client = SentinelClient::build(urls(""), name, Some(primary), SentinelServerType::Master)?;
            Ok(RedisConnector::sentinel(client))
        }
        _ => Err(INVALID.into()),
    }
}

const TLS_SCHEMES: &[&str] = &["amqps", "https", "kafkas", "rediss", "tls"];

const SCHEMES: &[&str] = &[
    #[cfg(feature = "nats")]
    "nats://",
    #[cfg(feature = "redis")]
    "redis://",
    #[cfg(feature = "rabbitmq")]
    "amqp://",
    #[cfg(feature = "kafka")]
    "kafka://",
    #[cfg(feature = "http")]
    "https://",
    #[cfg(feature = "aws")]
    "arn:",
];

#[cfg(test)]
#[cfg(feature = "kafka")]
mod tests {
    use super::kafka_config;

    #[test]
    fn kafka_url_selects_servers_and_credentials() {
        let names = ["bootstrap.servers", "security.protocol", "sasl.mechanism", "sasl.username", "sasl.password"];
        for (url, expected) in [
            ("kafka://a:1,b:2/", Some(["a:1,b:2", "", "", "", ""])),
            ("kafkas://shop:p%40ss@a:1,b:2", Some(["a:1,b:2", "sasl_ssl", "SCRAM-SHA-512", "shop", "p@ss"])),
            ("kafka://shop:pass@a:1/?mechanism=PLAIN", Some(["a:1", "sasl_plaintext", "PLAIN", "shop", "pass"])),
            ("kafka://shop@a:1", None),
            ("kafka://a:1/topic", None),
            ("kafka://a:1?acks=0", None),
        ] {
            let config = kafka_config(url, rdkafka::ClientConfig::new()).ok();
            let actual = config.as_ref().map(|config| names.map(|name| config.get(name).unwrap_or_default()));
            assert_eq!(actual, expected, "{url}");
        }
    }

    #[cfg(feature = "redis")]
    #[test]
    fn only_a_sentinel_url_names_a_service() {
        for (url, is_valid) in [
            ("redis+cluster://shop:secret@a:1,b:2/", true),
            ("redis+sentinel://:secret@a:1,b:2/outbox", true),
            ("redis+cluster://a:1/outbox", false),
            ("redis+sentinel://a:1", false),
            ("redis+cluster://a:port", false),
        ] {
            assert_eq!(super::redis_connector(url).is_ok(), is_valid, "{url}");
        }
    }
}
