//! Declares a group's queues so that no delivery limit drops their messages.
//!
//! By default, a quorum queue of RabbitMQ 4 drops a message after 20 redeliveries, including prefetches that were never
//! processed. The server's `default_queue_type` can make any queue a quorum queue, and AMQP can read neither that
//! setting nor a queue's arguments and policy. This module therefore infers them from the server's behaviour.

use std::collections::BTreeSet;

use lapin::{
    BasicProperties, Channel, Connection, ExchangeKind,
    options::{
        BasicGetOptions, BasicPublishOptions, BasicRejectOptions, ConfirmSelectOptions, ExchangeDeclareOptions,
        QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use outbox_runtime::transport::SourceError;
use uuid::Uuid;

use super::connection::{RabbitConnector, is_precondition_failed, with_timeout};
use crate::group::Group;

pub(super) const DURABLE: QueueDeclareOptions =
    QueueDeclareOptions { passive: false, durable: true, exclusive: false, auto_delete: false, nowait: false };
/// RabbitMQ 4 treats -1 as unlimited, but RabbitMQ 3 treats it as already exceeded.
const HIGHEST_LIMIT: i32 = i32::MAX;
/// The number of deliveries that the message of a probe must survive.
const PROBE_DELIVERIES: usize = 50;

pub(super) struct Queues {
    /// Replaced after a refused declaration, which closes it.
    channel: Channel,
    /// Selects the type of queue. Empty for the server's default.
    type_argument: FieldTable,
    /// Whether the last queue was declared with the limit. The next one probably needs the same arguments.
    uses_limit: bool,
    /// The values of `uses_limit` with which a quorum queue was found.
    quorum_limits: BTreeSet<bool>,
}

impl Queues {
    pub(super) fn new(channel: Channel, quorum_queues: bool) -> Self {
        let mut type_argument = FieldTable::default();
        if quorum_queues {
            type_argument.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        }
        Self { channel, type_argument, uses_limit: true, quorum_limits: BTreeSet::new() }
    }

    pub(super) fn channel(&self) -> &Channel {
        &self.channel
    }

    /// Declares a queue with the highest limit if possible, and returns its number of messages.
    pub(super) async fn declare(&mut self, connection: &Connection, name: &ShortString) -> lapin::Result<u32> {
        let messages = match self.request(name, self.uses_limit).await {
            Err(error) if is_precondition_failed(&error) => {
                self.channel = connection.create_channel().await?;
                self.uses_limit = !self.uses_limit;
                self.request(name, self.uses_limit).await?
            }
            result => result?,
        };
        if !self.quorum_limits.contains(&self.uses_limit) {
            // An existing classic queue ignores the limit, but a quorum queue refuses other arguments than its own.
            match self.request(name, !self.uses_limit).await {
                Err(error) if is_precondition_failed(&error) => {
                    self.quorum_limits.insert(self.uses_limit);
                    self.channel = connection.create_channel().await?;
                }
                result => return result,
            }
        }
        Ok(messages)
    }

    async fn request(&self, name: &ShortString, with_limit: bool) -> lapin::Result<u32> {
        let mut arguments = self.arguments(with_limit);
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        Ok(self.channel.queue_declare(name.clone(), DURABLE, arguments).await?.message_count())
    }

    fn arguments(&self, with_limit: bool) -> FieldTable {
        let mut arguments = self.type_argument.clone();
        if with_limit {
            arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(HIGHEST_LIMIT));
        }
        arguments
    }

    /// Fails if reading the declared queues could make them drop messages.
    pub(super) async fn check_limit(&self, connector: &RabbitConnector, group: &Group) -> Result<(), SourceError> {
        // A policy can lower the limit of any quorum queue. A queue without the argument also has the server's default.
        let Some(&with_limit) = self.quorum_limits.first() else { return Ok(()) };
        // The number makes the name match the policies and permissions of the group's queues.
        let name = ShortString::truncated(format!("{group}.{}", 10_000 + Uuid::now_v7().as_u128() % 90_000));
        // During a memory or disk alarm, the server blocks a connection that publishes.
        let connection = connector.connect().await.map_err(SourceError::unavailable)?;
        let probed = with_timeout(survives_redeliveries(&connection, name, self.arguments(with_limit))).await;
        match probed {
            Ok(true) => Ok(()),
            Ok(false) => {
                let pattern = group.name().replace('.', "[.]");
                Err(SourceError::unavailable(format!(
                    "the quorum queues of group `{group}` have a delivery limit and would drop events, so they are \
                     not read; run `rabbitmqctl set_policy --vhost '{}' --apply-to queues '{group}' \
                     '^{pattern}[.][0-9]+$' '{{\"delivery-limit\":{HIGHEST_LIMIT}}}'`, or set that limit in the policy \
                     that they already have",
                    connection.status().vhost()
                )))
            }
            // The alarm may last until the queues are drained.
            Err(_) if connection.status().blocked() => {
                let consumer = group.consumer();
                tracing::warn!(consumer, "cannot check the queues' delivery limit during a resource alarm");
                Ok(())
            }
            Err(error) => Err(SourceError::unavailable(format!(
                "cannot check the delivery limit of the quorum queues of group `{group}`: {error}"
            ))),
        }
    }
}

/// Returns whether a temporary queue keeps a message that is repeatedly returned to it.
async fn survives_redeliveries(
    connection: &Connection,
    name: ShortString,
    mut arguments: FieldTable,
) -> lapin::Result<bool> {
    let channel = connection.create_channel().await?;
    // If the probe is interrupted, the queue expires, which also deletes the exchange.
    arguments.insert("x-expires".into(), AMQPValue::LongInt(60_000));
    channel.queue_declare(name.clone(), DURABLE, arguments).await?;
    // A consumer may lack the permission to publish to any other exchange.
    let temporary = ExchangeDeclareOptions { auto_delete: true, ..Default::default() };
    channel.exchange_declare(name.clone(), ExchangeKind::Fanout, temporary, FieldTable::default()).await?;
    let key = ShortString::default();
    channel
        .queue_bind(name.clone(), name.clone(), key.clone(), QueueBindOptions::default(), FieldTable::default())
        .await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let options = BasicPublishOptions::default();
    channel.basic_publish(name.clone(), key, options, b"probe", BasicProperties::default()).await?.await?;
    let mut deliveries = 0;
    while deliveries < PROBE_DELIVERIES {
        let Some(message) = channel.basic_get(name.clone(), BasicGetOptions::default()).await? else { break };
        channel.basic_reject(message.delivery.delivery_tag, BasicRejectOptions { requeue: true }).await?;
        deliveries += 1;
    }
    channel.queue_delete(name, QueueDeleteOptions::default()).await?;
    Ok(deliveries == PROBE_DELIVERIES)
}
