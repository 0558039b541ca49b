//! Resolves `replay --to` to a publisher.

use super::args::ReplayArgs;
#[cfg(feature = "_broker")]
use crate::Publisher as _;
use crate::{BoxError, BoxPublisher, TlsConfig};

/// Returns the registered publisher named by `--to`, or else creates one with default settings from that URL.
#[cfg_attr(not(feature = "nats"), allow(clippy::unused_async, reason = "only the NATS client connects eagerly"))]
pub(super) async fn publisher(
    args: &ReplayArgs,
    registered: &[(String, BoxPublisher)],
) -> Result<BoxPublisher, BoxError> {
    let (to, tls) = (args.to.as_str(), tls_config(args));
    let scheme = to.split_once("://").map_or("", |(scheme, _)| scheme);
    if tls != TlsConfig::default() && !TLS_SCHEMES.contains(&scheme) {
        let schemes = TLS_SCHEMES.join(", ");
        return Err(format!("--tls-ca and --tls-cert require a URL with one of these schemes: {schemes}").into());
    }
    if let Some((_, publisher)) = registered.iter().find(|(name, _)| name == to) {
        return Ok(publisher.clone());
    }
    match scheme {
        #[cfg(feature = "nats")]
        "nats" | "tls" => {
            let options = if scheme == "tls" { tls.nats_options()? } else { async_nats::ConnectOptions::new() };
            Ok(crate::NatsPublisher::new(crate::connect_nats(to, options).await?).boxed())
        }
        #[cfg(feature = "redis")]
        "redis" => Ok(crate::RedisPublisher::new(redis::Client::open(to)?)?.boxed()),
        #[cfg(feature = "redis-tls")]
        "rediss" => Ok(crate::RedisPublisher::new(tls.redis_client(to)?)?.boxed()),
        #[cfg(not(feature = "redis-tls"))]
        "rediss" => Err("rediss:// requires the Cargo feature `redis-tls`".into()),
        #[cfg(feature = "rabbitmq")]
        "amqp" => Ok(crate::RabbitPublisher::new(crate::RabbitConnector::new(to)).boxed()),
        #[cfg(feature = "rabbitmq")]
        "amqps" => Ok(crate::RabbitPublisher::new(crate::RabbitConnector::with_tls(to, &tls)?).boxed()),
        #[cfg(feature = "kafka")]
        "kafka" => Ok(crate::KafkaPublisher::new(kafka_config(to, rdkafka::ClientConfig::new())?)?.boxed()),
        #[cfg(feature = "kafka-tls")]
        "kafkas" => Ok(crate::KafkaPublisher::new(kafka_config(to, tls.kafka_config()?)?)?.boxed()),
        #[cfg(not(feature = "kafka-tls"))]
        "kafkas" => Err("kafkas:// requires the Cargo feature `kafka-tls`".into()),
        #[cfg(feature = "http")]
        "http" => Ok(crate::HttpPublisher::new(to)?.boxed()),
        #[cfg(feature = "http")]
        "https" => Ok(crate::HttpPublisher::with_tls(to, &tls)?.boxed()),
        _ => {
            let names: Vec<_> =
                registered.iter().map(|(name, _)| name.as_str()).chain(SCHEMES.iter().copied()).collect();
            let names = if names.is_empty() {
                "none (rebuild with the Cargo feature for your broker)".into()
            } else {
                names.join(", ")
            };
            Err(format!("unknown replay destination `{}`; available: {names}", strip_credentials(to)).into())
        }
    }
}

fn tls_config(args: &ReplayArgs) -> TlsConfig {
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
    if servers.contains('?') {
        return Err(INVALID.into());
    }
    config.set("bootstrap.servers", servers.trim_end_matches('/'));
    Ok(config)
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
];

fn strip_credentials(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, host)| host)
}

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
            ("kafka://a:1?acks=0", None),
        ] {
            let config = kafka_config(url, rdkafka::ClientConfig::new()).ok();
            let actual = config.as_ref().map(|config| names.map(|name| config.get(name).unwrap_or_default()));
            assert_eq!(actual, expected, "{url}");
        }
    }
}
