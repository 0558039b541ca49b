//! Sources and transports without their types, so that the code that uses them is compiled once.

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;

use super::{
    error::SourceError,
    source::{ConsumerInfo, Incoming, LagFuture, Source},
};

pub(crate) type BoxSource<'s> = Box<dyn DynSource + 's>;

/// A dyn-compatible version of [`Source`].
pub(crate) trait DynSource: Send {
    fn database(&self) -> Option<DatabaseConnection>;
    fn connect<'a>(&'a mut self, consumer: &'a ConsumerInfo) -> BoxFuture<'a, Result<(), SourceError>>;
    fn lag(&self) -> Option<LagFuture>;
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Incoming>, SourceError>>;
    fn disconnect(&mut self) -> BoxFuture<'_, ()>;
}

impl<S: Source> DynSource for S {
    fn database(&self) -> Option<DatabaseConnection> {
        Source::database(self)
    }

    fn connect<'a>(&'a mut self, consumer: &'a ConsumerInfo) -> BoxFuture<'a, Result<(), SourceError>> {
        Box::pin(Source::connect(self, consumer))
    }

    fn lag(&self) -> Option<LagFuture> {
        Source::lag(self)
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Option<Incoming>, SourceError>> {
        Box::pin(Source::next(self))
    }

    fn disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(Source::disconnect(self))
    }
}
