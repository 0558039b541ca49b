//! Identifies a virtual host by a random ID in the arguments of an unused exchange.
//!
//! Every node has the exchange. AMQP cannot read its arguments, but the server quotes the current `alternate-exchange`
//! when it refuses a declaration with another one. Both the client and the server log a refusal as an error, so a relay
//! declares the ID that it expects.

use lapin::{
    Connection, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{AMQPValue, FieldTable},
};
use outbox_runtime::transport::PublishError;
use uuid::Uuid;

use super::connection::{is_access_refused, is_precondition_failed};

const EXCHANGE: &str = "outbox.identity";
/// The server truncates its reply, which contains two IDs, to 255 bytes.
const ID_LENGTH: usize = 12;

/// Returns the virtual host's ID, storing a new one if it has none.
pub(super) async fn find_or_create(connection: &Connection, expected: Option<String>) -> Result<String, PublishError> {
    let proposed: String = match expected.filter(|id| id.len() == ID_LENGTH) {
        // Without the exchange, the declaration would give the expected ID to another server.
        Some(id) if check_exists(connection).await.is_ok() => id,
        // A version 7 UUID ends with its random digits.
        _ => Uuid::now_v7().simple().to_string().chars().rev().take(ID_LENGTH).collect(),
    };
    match declare(connection, &proposed).await {
        Ok(()) => Ok(proposed),
        Err(error) if is_precondition_failed(&error) => current_id(&error.to_string(), &proposed).ok_or_else(|| {
            let reason = format!("cannot read the identity of RabbitMQ: {error}; set the relay's `broker_name`");
            PublishError::unavailable(reason)
        }),
        Err(error) if is_access_refused(&error) => Err(PublishError::unavailable(format!(
            "cannot check the identity of RabbitMQ: {error}; grant configure, write and read on names that start with \
             `{EXCHANGE}`, or set the relay's `broker_name`"
        ))),
        Err(error) => Err(PublishError::unavailable(error)),
    }
}

async fn check_exists(connection: &Connection) -> lapin::Result<()> {
    let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
    let channel = connection.create_channel().await?;
    channel.exchange_declare(EXCHANGE.into(), ExchangeKind::Fanout, options, FieldTable::default()).await?;
    channel.close(200, "identity found".into()).await
}

async fn declare(connection: &Connection, id: &str) -> lapin::Result<()> {
    let mut arguments = FieldTable::default();
    arguments.insert("alternate-exchange".into(), AMQPValue::LongString(format!("{EXCHANGE}.{id}").into()));
    let options = ExchangeDeclareOptions { durable: true, internal: true, ..Default::default() };
    let channel = connection.create_channel().await?;
    channel.exchange_declare(EXCHANGE.into(), ExchangeKind::Fanout, options, arguments).await?;
    channel.close(200, "identity stored".into()).await
}

/// Finds the ID other than `proposed` in the server's reply, whatever its wording.
fn current_id(reply: &str, proposed: &str) -> Option<String> {
    reply
        .split(EXCHANGE)
        .filter_map(|rest| rest.strip_prefix('.')?.get(..ID_LENGTH))
        .find(|id| *id != proposed && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::current_id;

    #[test]
    fn only_a_complete_current_id_is_read() {
        let start = "inequivalent arg 'alternate-exchange' for exchange 'outbox.identity' in vhost '/': received \
                     'outbox.identity.aaaaaaaaaaaa' but current is 'outbox.identity.0123456789";
        assert_eq!(current_id(&format!("{start}ab'"), "aaaaaaaaaaaa").as_deref(), Some("0123456789ab"));
        assert_eq!(current_id(&format!("{start}..."), "aaaaaaaaaaaa"), None);
    }
}
