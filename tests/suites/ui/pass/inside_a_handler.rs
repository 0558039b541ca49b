//! Handlers that pass a delivery's key and their transaction to a root, without type annotations.

use outbox_runtime::prelude::*;

use crate::{
    old_format_derive_above::Seat,
    string_key::{Country, CountryRenamed},
    version::{Account, AccountDebited},
};

#[derive(Debug, EventSet)]
pub enum Input {
    Renamed(CountryRenamed),
}

async fn load(_: Input, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    Account::load(tx, delivery.aggregate_key()?).await?.discard();
    Country::load(tx, delivery.aggregate_key()?).await?.discard();
    Seat::load(tx, delivery.aggregate_key()?).await?.discard();
    Account::read(tx, delivery.aggregate_key()?).await?.discard();
    Account::append(tx, delivery.aggregate_key()?, AccountDebited { cents: 1 }).await?;
    Ok(())
}

fn debit(account: &mut Account, event: &AccountDebited) -> Result<i64, HandlerError> {
    account.emit(event.clone());
    Ok(event.cents)
}

pub fn register(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(load).on(async |event: AccountDebited, delivery: Delivery, tx: &Tx| {
        let cents = Account::modify(tx, delivery.aggregate_key()?, |account| debit(account, &event)).await?.returned;
        Account::modify(tx, 1, |account| {
            account.emit(AccountDebited { cents });
        })
        .await?;
        Ok(())
    })
}
