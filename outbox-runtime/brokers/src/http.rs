//! The HTTP webhook adapter.

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use outbox_runtime::{
    BoxError, Envelope,
    event::{CloudEventMessage, CloudEvents, OrderingKey},
    transport::{Destination, PublishError, Publisher},
};
use reqwest::{
    Certificate, Client, ClientBuilder, Identity, Response, StatusCode,
    header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER},
    redirect::Policy,
};
use standardwebhooks::{HEADER_WEBHOOK_ID, HEADER_WEBHOOK_SIGNATURE, HEADER_WEBHOOK_TIMESTAMP, Webhook};

use super::{
    address::Address,
    error::BrokerError,
    percent,
    tls::{TlsConfig, ensure_crypto_provider, require_scheme},
    trace,
};

/// Request timeout. Must be shorter than the relay's default publish timeout of 10 seconds.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The shortest key that Standard Webhooks allows.
const MIN_KEY_BYTES: usize = 24;
/// Common firewalls refuse a request without this header.
const USER_AGENT: &str = concat!("outbox/", env!("CARGO_PKG_VERSION"));
// A response body beyond these limits costs more than a new connection.
const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// Publishes each event as an HTTP POST request. Any 2xx response acknowledges the event.
///
/// A request that gets no response is retried, so the receiver may see duplicates. It can detect them by the
/// `Idempotency-Key` header, which contains [`Envelope::deduplication_id`]. [Signed](Self::signed) requests carry the
/// same value in `webhook-id`. That value changes in a replay; use the event ID to detect those duplicates too.
///
/// | Response | [`PublishError`] |
/// | --- | --- |
/// | 400, 413, 414, 422, 431 | `Rejected`, permanent |
/// | 409 (often a request with the same key is still in progress), 500 | `Rejected`, retryable; honours `Retry-After` up to one day |
/// | Any other status, including 429, 503 and redirects | `Unavailable`; honours `Retry-After` up to one hour |
/// | No response within 8 seconds | `Unavailable` |
///
/// ```
/// use outbox_brokers::{BrokerError, HttpPublisher};
///
/// fn publisher() -> Result<HttpPublisher, BrokerError> {
///     HttpPublisher::new("https://crm.example/events")?.signed("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
/// }
/// assert!(publisher().is_ok());
/// ```
#[derive(Clone)]
#[doc(alias = "webhook")]
pub struct HttpPublisher {
    client: Client,
    url: Address,
    /// A hash of the initial URL, whose path may contain a secret.
    identity: u64,
    headers: HeaderMap,
    signers: Vec<Arc<Webhook>>,
    format: CloudEvents,
}

impl HttpPublisher {
    /// Creates a publisher that posts to `url`. Credentials in the URL are sent with basic authentication.
    ///
    /// # Errors
    /// Returns [`BrokerError::Client`] if the URL is invalid or TLS cannot be initialized.
    pub fn new(url: impl Into<String>) -> Result<Self, BrokerError> {
        Self::build(url.into(), Client::builder())
    }

    /// Creates a publisher that uses a private certificate authority or a client certificate, and posts only to
    /// `https://` URLs.
    ///
    /// # Errors
    /// Returns [`BrokerError::TlsFile`] if a file is unreadable or not in PEM format, and [`BrokerError::Client`] if a
    /// certificate or the URL is invalid, or the URL does not use TLS.
    pub fn with_tls(url: impl Into<String>, tls: &TlsConfig) -> Result<Self, BrokerError> {
        let url = url.into();
        require_scheme(&url, "https")?;
        // Another crate can enable native-tls, which does not accept this kind of identity.
        let mut client = Client::builder().tls_backend_rustls().https_only(true);
        if let Some(ca) = tls.read_ca()? {
            client = client.tls_certs_only(Certificate::from_pem_bundle(ca.as_bytes()).map_err(client_error)?);
        }
        if let Some((certificate, key)) = tls.read_identity()? {
            let pem = format!("{certificate}\n{key}");
            client = client.identity(Identity::from_pem(pem.as_bytes()).map_err(client_error)?);
        }
        Self::build(url, client)
    }

    fn build(url: String, client: ClientBuilder) -> Result<Self, BrokerError> {
        let identity = identity_of(&reqwest::Url::parse(&url).map_err(client_error)?);
        ensure_crypto_provider();
        let client =
            client.user_agent(USER_AGENT).timeout(TIMEOUT).redirect(Policy::none()).build().map_err(client_error)?;
        let url = Address::Fixed(url.into());
        Ok(Self {
            client,
            url,
            identity,
            headers: HeaderMap::new(),
            signers: Vec::new(),
            format: CloudEvents::default(),
        })
    }

    /// Sets a function that selects the URL by ordering key, replacing the URL passed to [`new`](Self::new).
    /// That URL still identifies the receivers to a relay.
    ///
    /// All URLs share the relay's circuit breaker, so an unavailable receiver delays the others.
    pub fn url(mut self, url: impl Fn(OrderingKey<'_>) -> String + Send + Sync + 'static) -> Self {
        self.url = Address::per_key(url);
        self
    }

    /// Sets a header on every request, such as `Authorization` or `User-Agent`. The event's own headers take
    /// precedence.
    ///
    /// # Errors
    /// Returns [`BrokerError::Client`] if the name or value is not valid in HTTP.
    pub fn header(mut self, name: &str, value: &str) -> Result<Self, BrokerError> {
        let mut value = HeaderValue::from_str(value).map_err(client_error)?;
        value.set_sensitive(true);
        self.headers.insert(name.parse::<HeaderName>().map_err(client_error)?, value);
        Ok(self)
    }

    /// Signs requests according to [Standard Webhooks](https://www.standardwebhooks.com).
    ///
    /// Adds the headers `webhook-id`, `webhook-timestamp` and `webhook-signature`, an HMAC-SHA256 of the ID, timestamp
    /// and body. `secret` is base64 with an optional `whsec_` prefix.
    ///
    /// To rotate a secret, pass the old and the new one, separated by a space or in two calls. A request then has a
    /// signature for each, so the receiver can use either.
    ///
    /// The signature cannot cover other headers, so signed requests always use
    /// [structured mode](CloudEvents::structured), in which the body contains the event's attributes.
    ///
    /// # Errors
    /// Returns [`BrokerError::Client`] if a secret is not valid base64, or encodes fewer than 24 bytes.
    pub fn signed(mut self, secret: &str) -> Result<Self, BrokerError> {
        for secret in secret.trim().split(' ') {
            self.signers.push(Arc::new(signer(secret)?));
        }
        self.format = self.format.structured();
        Ok(self)
    }

    /// Sets how events are encoded. Defaults to [`CloudEvents::default`].
    pub fn format(mut self, format: CloudEvents) -> Self {
        self.format = if self.signers.is_empty() { format } else { format.structured() };
        self
    }

    fn headers(&self, event: &Envelope, message: &CloudEventMessage) -> Result<HeaderMap, BoxError> {
        let mut headers = self.headers.clone();
        let id = event.deduplication_id();
        headers.insert(CONTENT_TYPE, HeaderValue::from_str(&message.content_type)?);
        headers.insert("idempotency-key", HeaderValue::from_str(&id)?);
        for (name, value) in &message.attributes {
            let name: HeaderName = format!("ce-{name}").parse()?;
            headers.insert(name, HeaderValue::from_str(&percent::encode(value))?);
        }
        for (name, value) in trace::headers(event) {
            headers.insert(name, HeaderValue::from_str(value)?);
        }
        if !self.signers.is_empty() {
            let now = Utc::now().timestamp();
            let signatures = self.signers.iter().map(|signer| signer.sign(&id, now, &message.body));
            let signature = signatures.collect::<Result<Vec<_>, _>>()?.join(" ");
            headers.insert(HEADER_WEBHOOK_ID, HeaderValue::from_str(&id)?);
            headers.insert(HEADER_WEBHOOK_TIMESTAMP, now.into());
            headers.insert(HEADER_WEBHOOK_SIGNATURE, HeaderValue::from_str(&signature)?);
        }
        Ok(headers)
    }
}

impl Publisher for HttpPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let message = self.format.encode(event);
        let headers = self.headers(event, &message).map_err(PublishError::rejected)?;
        let request = self.client.post(&*self.url.resolve(event)).headers(headers).body(message.body);
        // The URL may contain credentials.
        let response = request.send().await.map_err(|error| PublishError::unavailable(error.without_url()))?;
        let result = check_status(&response);
        let _ = tokio::time::timeout(BODY_TIMEOUT, discard_body(response)).await;
        result
    }

    fn destination(&self) -> Destination {
        let identity = self.identity;
        Destination::broker("HTTP", None)
            .client_timeout(TIMEOUT)
            .identified_by(move || std::future::ready(Ok(Some(format!("URL hash {identity:016x}")))))
    }
}

fn signer(secret: &str) -> Result<Webhook, BrokerError> {
    // The decoder's error quotes a part of the secret.
    let signer = Webhook::new(secret).map_err(|_| client_error("the webhook secret is not valid base64"))?;
    let encoded = secret.strip_prefix("whsec_").unwrap_or(secret).trim_end_matches('=');
    if encoded.len() * 3 / 4 < MIN_KEY_BYTES {
        return Err(client_error(format!(
            "the webhook secret is shorter than {MIN_KEY_BYTES} bytes; generate one with `openssl rand -base64 32`"
        )));
    }
    Ok(signer)
}

/// Reads the body, because the client reuses a connection only after the end of its response.
async fn discard_body(mut response: Response) {
    let mut bytes = 0;
    while bytes <= MAX_BODY_BYTES
        && let Ok(Some(chunk)) = response.chunk().await
    {
        bytes += chunk.len();
    }
}

/// Hashes the host, port and path. Credentials and the query are omitted so that a token can be rotated.
fn identity_of(url: &reqwest::Url) -> u64 {
    let endpoint = format!("{}:{}{}", url.host_str().unwrap_or_default(), url.port().unwrap_or_default(), url.path());
    xxhash_rust::xxh3::xxh3_64(endpoint.as_bytes())
}

fn check_status(response: &Response) -> Result<(), PublishError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let reason = format!("HTTP endpoint returned {status}");
    let error = match status {
        StatusCode::BAD_REQUEST
        | StatusCode::PAYLOAD_TOO_LARGE
        | StatusCode::URI_TOO_LONG
        | StatusCode::UNPROCESSABLE_ENTITY
        | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => PublishError::rejected(reason),
        StatusCode::CONFLICT | StatusCode::INTERNAL_SERVER_ERROR => PublishError::rejected_retryable(reason),
        _ => PublishError::unavailable(reason),
    };
    Err(match parse_retry_after(response.headers()) {
        Some(delay) => error.retry_after(delay),
        None => error,
    })
}

/// Parses the `Retry-After` header, which contains either seconds or a date.
fn parse_retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value: Cow<'_, str> = String::from_utf8_lossy(headers.get(RETRY_AFTER)?.as_bytes());
    if let Ok(seconds) = value.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = DateTime::parse_from_rfc2822(value.trim()).ok()?;
    (date.with_timezone(&Utc) - Utc::now()).to_std().ok()
}

fn client_error(error: impl Into<BoxError>) -> BrokerError {
    BrokerError::Client { source: error.into() }
}

impl fmt::Debug for HttpPublisher {
    /// Omits the URL, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpPublisher").field("is_signed", &!self.signers.is_empty()).finish_non_exhaustive()
    }
}
