//! Resolves `replay --to` to a publisher.

#[cfg(feature = "_broker")]
use crate::Publisher as _;
use crate::{BoxError, BoxPublisher};

/// Returns the registered publisher named `to`, or else creates one with default settings from the URL `to`.
#[cfg_attr(not(feature = "nats"), allow(clippy::unused_async, reason = "only the NATS client connects eagerly"))]
pub(super) async fn publisher(to: &str, registered: &[(String, BoxPublisher)]) -> Result<BoxPublisher, BoxError> {
    if let Some((_, publisher)) = registered.iter().find(|(name, _)| name == to) {
        return Ok(publisher.clone());
    }
    let scheme = to.split_once("://").map_or("", |(scheme, _)| scheme);
    match scheme {
        #[cfg(feature = "nats")]
        "nats" | "tls" => {
            // These features enable a second rustls provider, and the client panics unless one is the default.
            // An error means that a default is already installed.
            #[cfg(any(feature = "http", feature = "rabbitmq"))]
            let _ = async_nats::rustls::crypto::aws_lc_rs::default_provider().install_default();
            Ok(crate::NatsPublisher::new(async_nats::connect(to).await?).boxed())
        }
        #[cfg(feature = "redis")]
        "redis" | "rediss" => Ok(crate::RedisPublisher::new(redis::Client::open(to)?)?.boxed()),
        #[cfg(feature = "rabbitmq")]
        "amqp" | "amqps" => Ok(crate::RabbitPublisher::new(crate::RabbitConnector::new(to)).boxed()),
        #[cfg(feature = "kafka")]
        "kafka" => {
            let mut config = rdkafka::ClientConfig::new();
            config.set("bootstrap.servers", to.trim_start_matches("kafka://").trim_end_matches('/'));
            Ok(crate::KafkaPublisher::new(config)?.boxed())
        }
        #[cfg(feature = "http")]
        "http" | "https" => Ok(crate::HttpPublisher::new(to)?.boxed()),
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
