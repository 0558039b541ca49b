//! A broker by its URL.

#[cfg(feature = "rabbitmq")]
use crate::broker::RabbitBroker;
#[cfg(feature = "_broker")]
use crate::transport::Publisher as _;
use crate::{event::BoxError, transport::BoxPublisher};

/// The publisher that this program calls so, or one for the URL.
#[cfg_attr(not(feature = "nats"), allow(clippy::unused_async, reason = "only this client connects first"))]
pub(super) async fn publisher(to: &str, known: &[(String, BoxPublisher)]) -> Result<BoxPublisher, BoxError> {
    if let Some((_, publisher)) = known.iter().find(|(name, _)| name == to) {
        return Ok(publisher.clone());
    }
    let scheme = to.split_once("://").map_or("", |(scheme, _)| scheme);
    match scheme {
        #[cfg(feature = "nats")]
        "nats" | "tls" => {
            // These bring a second crypto library, and with two this client panics unless one is chosen. An error: one was.
            #[cfg(any(feature = "http", feature = "rabbitmq"))]
            let _ = async_nats::rustls::crypto::aws_lc_rs::default_provider().install_default();
            Ok(crate::NatsPublisher::new(async_nats::connect(to).await?).boxed())
        }
        #[cfg(feature = "redis")]
        "redis" | "rediss" => Ok(crate::RedisPublisher::new(redis::Client::open(to)?)?.boxed()),
        #[cfg(feature = "rabbitmq")]
        "amqp" | "amqps" => Ok(crate::RabbitPublisher::new(RabbitBroker::at(to)).boxed()),
        #[cfg(feature = "kafka")]
        "kafka" => {
            let mut config = rdkafka::ClientConfig::new();
            config.set("bootstrap.servers", to.trim_start_matches("kafka://").trim_end_matches('/'));
            Ok(crate::KafkaPublisher::new(config)?.boxed())
        }
        #[cfg(feature = "http")]
        "http" | "https" => Ok(crate::HttpPublisher::new(to)?.boxed()),
        _ => {
            let names: Vec<_> = known.iter().map(|(name, _)| name.as_str()).chain(SCHEMES.iter().copied()).collect();
            let names = if names.is_empty() {
                "none: build it with the feature of your broker".into()
            } else {
                names.join(", ")
            };
            Err(format!("this program knows no broker `{}`; it knows {names}", without_secrets(to)).into())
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

/// What stands before an `@` may be a password.
fn without_secrets(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, host)| host)
}
