//! TLS settings shared by the broker adapters.

use std::path::PathBuf;

#[cfg(feature = "_tls")]
use super::error::BrokerError;

/// The certificates for a TLS connection to a broker or webhook receiver.
///
/// By default, it trusts the system's certificate authorities and presents no client certificate. A client created from
/// it verifies the server's certificate and host name, and never falls back to plaintext.
///
/// | Feature | Use with |
/// | --- | --- |
/// | `kafka-tls` | `TlsConfig::kafka_config` |
/// | `nats` | `TlsConfig::nats_options` |
/// | `rabbitmq` | `RabbitConnector::with_tls` |
/// | `redis-tls` | `TlsConfig::redis_client` |
/// | `http` | `HttpPublisher::with_tls` |
///
/// These functions read the files. Create a new client after renewing a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(alias("SSL", "mTLS"))]
pub struct TlsConfig {
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
}

impl TlsConfig {
    /// Trusts the certificate authorities in a PEM file instead of the system's. RabbitMQ's client trusts both.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca = Some(path.into());
        self
    }

    /// Authenticates with the certificate chain and the unencrypted private key in these PEM files.
    pub fn client_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Returns Kafka settings with `security.protocol=ssl`. Change that to `sasl_ssl` to authenticate with SASL.
    ///
    /// For Kerberos or a statically linked OpenSSL, depend on the same version of `rdkafka` with the feature `gssapi`
    /// or `ssl-vendored`. `OAUTHBEARER` with Amazon MSK's IAM is not supported, because the adapter has no callback
    /// that creates tokens.
    ///
    /// # Errors
    /// Returns [`BrokerError::TlsFile`] if a file is unreadable or not in PEM format.
    #[cfg(feature = "kafka-tls")]
    pub fn kafka_config(&self) -> Result<rdkafka::ClientConfig, BrokerError> {
        self.check_files()?;
        let mut config = rdkafka::ClientConfig::new();
        config.set("security.protocol", "ssl");
        if let Some(ca) = &self.ca {
            config.set("ssl.ca.location", ca.to_string_lossy());
        }
        if let Some((certificate, key)) = &self.identity {
            config.set("ssl.certificate.location", certificate.to_string_lossy());
            config.set("ssl.key.location", key.to_string_lossy());
        }
        Ok(config)
    }

    /// Returns options for [`connect_nats`](crate::connect_nats) that require TLS.
    ///
    /// # Errors
    /// Returns [`BrokerError::TlsFile`] if a file is unreadable or not in PEM format.
    #[cfg(feature = "nats")]
    pub fn nats_options(&self) -> Result<async_nats::ConnectOptions, BrokerError> {
        self.check_files()?;
        ensure_crypto_provider();
        let mut options = async_nats::ConnectOptions::new().require_tls(true);
        if let Some(ca) = self.ca.clone() {
            options = options.add_root_certificates(ca);
        }
        if let Some((certificate, key)) = self.identity.clone() {
            options = options.add_client_certificate(certificate, key);
        }
        Ok(options)
    }

    /// Returns a Redis client for a URL of the form `rediss://user:password@host:port`.
    ///
    /// With `requirepass`, omit the user name. Redis requires a client certificate unless `tls-auth-clients` is `no` or
    /// `optional`.
    ///
    /// # Errors
    /// Returns [`BrokerError::TlsFile`] if a file is unreadable or not in PEM format, and [`BrokerError::Client`] if a
    /// certificate or the URL is invalid, or the URL does not use TLS.
    #[cfg(feature = "redis-tls")]
    pub fn redis_client(&self, url: &str) -> Result<redis::Client, BrokerError> {
        ensure_crypto_provider();
        let root_cert = self.read_ca()?.map(String::into_bytes);
        let client_tls = self.read_identity()?.map(|(certificate, key)| redis::ClientTlsConfig {
            client_cert: certificate.into_bytes(),
            client_key: key.into_bytes(),
        });
        Ok(redis::Client::build_with_tls(url, redis::TlsCertificates { client_tls, root_cert })?)
    }

    /// Checks the files for clients that open them later, and whose errors omit the path.
    #[cfg(any(feature = "kafka-tls", feature = "nats"))]
    fn check_files(&self) -> Result<(), BrokerError> {
        self.read_ca()?;
        self.read_identity().map(drop)
    }

    #[cfg(feature = "_tls")]
    pub(super) fn read_ca(&self) -> Result<Option<String>, BrokerError> {
        self.ca.as_deref().map(|path| read_pem(path, "CERTIFICATE")).transpose()
    }

    /// Returns the client's certificate chain and private key.
    #[cfg(feature = "_tls")]
    pub(super) fn read_identity(&self) -> Result<Option<(String, String)>, BrokerError> {
        let Some((certificate, key)) = &self.identity else { return Ok(None) };
        Ok(Some((read_pem(certificate, "CERTIFICATE")?, read_pem(key, "PRIVATE KEY")?)))
    }
}

/// Reads a PEM file that must contain a `label` section. Some clients would treat any other file as an empty list.
#[cfg(feature = "_tls")]
fn read_pem(path: &std::path::Path, label: &str) -> Result<String, BrokerError> {
    use std::{fs, io};

    let source = match fs::read_to_string(path) {
        Ok(pem) if pem.contains(&format!("{label}-----")) => return Ok(pem),
        Ok(_) => io::Error::new(io::ErrorKind::InvalidData, format!("expected a PEM file with a `{label}` section")),
        Err(error) => error,
    };
    Err(BrokerError::TlsFile { path: path.into(), source })
}

/// Rejects a URL for which the client would ignore its certificates and connect in plaintext.
#[cfg(any(feature = "http", feature = "rabbitmq"))]
pub(super) fn require_scheme(url: &str, scheme: &str) -> Result<(), BrokerError> {
    if url.split_once("://").is_some_and(|(actual, _)| actual.eq_ignore_ascii_case(scheme)) {
        return Ok(());
    }
    Err(BrokerError::Client { source: format!("TLS requires a URL that starts with `{scheme}://`").into() })
}

/// Makes ring the default crypto provider of the process, unless there already is one.
///
/// Without a default, the NATS and Redis clients panic if any crate enables a second rustls provider, and the HTTP
/// client panics unless a crate enables its own. The RabbitMQ client selects a provider itself.
#[cfg(any(feature = "http", feature = "nats", feature = "redis-tls"))]
#[allow(deprecated, reason = "ring lacks post-quantum algorithms, but SeaORM already depends on it")]
pub(super) fn ensure_crypto_provider() {
    // An error means that a default is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
