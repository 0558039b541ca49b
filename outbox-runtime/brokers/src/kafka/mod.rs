//! The Kafka adapter.

mod offsets;
mod publisher;
mod source;
mod topics;
mod transport;

pub use publisher::KafkaPublisher;
pub use source::KafkaSource;
pub use transport::KafkaTransport;

/// Initializes OpenSSL without its exit handler, before librdkafka would initialize it with one.
///
/// The handler frees state that the client's threads still use, which can crash a process that exits while a client is
/// open or closing. See `OPENSSL_INIT_NO_ATEXIT` in <https://docs.openssl.org/3.0/man3/OPENSSL_init_crypto/>.
fn init_openssl() {
    #[cfg(feature = "kafka-tls")]
    openssl_sys::init();
}
