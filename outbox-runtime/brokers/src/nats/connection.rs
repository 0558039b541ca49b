//! Connection setup for NATS.

use async_nats::{Client, ConnectError, ConnectOptions, ServerAddr};

use crate::{percent, tls::ensure_crypto_provider};

/// Connects to the NATS server at `url`.
///
/// Unlike [`ConnectOptions::connect`], this function:
///
/// - Authenticates with the percent-encoded credentials in `nats://user:password@host` or `nats://token@host`.
/// - Installs ring as the default crypto provider of rustls if there is none. The client would otherwise panic during a
///   TLS handshake in a program that contains two providers.
///
/// # Errors
/// Returns an error if the URL is invalid, or the server is unreachable, is untrusted or rejects the credentials.
pub async fn connect_nats(url: &str, mut options: ConnectOptions) -> Result<Client, ConnectError> {
    // The server can demand TLS even if the URL does not.
    ensure_crypto_provider();
    // `connect` reports an invalid URL.
    if let Ok(address) = url.parse::<ServerAddr>()
        && let Some(user) = address.username()
    {
        let user = percent::decode(user).into_owned();
        options = match address.password() {
            Some(password) => options.user_and_password(user, percent::decode(password).into_owned()),
            None => options.token(user),
        };
    }
    Box::pin(options.connect(url)).await
}
