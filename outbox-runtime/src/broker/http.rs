//! Webhooks.

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use reqwest::{
    Client, Response, StatusCode,
    header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER},
    redirect::Policy,
};
use standardwebhooks::{HEADER_WEBHOOK_ID, HEADER_WEBHOOK_SIGNATURE, HEADER_WEBHOOK_TIMESTAMP, Webhook};

use super::{BrokerError, destination::Destination, percent};
use crate::{
    event::{BoxError, CloudEventMessage, CloudEvents, Envelope},
    transport::{PublishError, Publisher},
};

/// Below the relay's publish time-out of 10 s.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Publishes by HTTP: one POST per event, acknowledged by any 2xx.
///
/// The request bears the event's id as `Idempotency-Key` and, when [signed](Self::signed), as `webhook-id`. A request without an answer
/// is repeated with the same key: the receiver may have seen it.
///
/// | the answer | the relay |
/// | --- | --- |
/// | 400, 413, 414, 422, 431 | quarantines the event |
/// | 409 (often: the first request with this key is still in work), 500 | tries the event again by its retry policy; its aggregate waits |
/// | 429, 503 | waits for the receiver, as long as `Retry-After` says, an hour at most |
/// | anything else, redirects too, and no answer in 8 s | waits for the receiver |
///
/// ```
/// use outbox_runtime::{BrokerError, HttpPublisher};
///
/// fn publisher() -> Result<HttpPublisher, BrokerError> {
///     HttpPublisher::new("https://crm.example/events")?.signed("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
/// }
/// assert!(publisher().is_ok());
/// ```
#[derive(Clone)]
pub struct HttpPublisher {
    client: Client,
    url: Destination,
    signer: Option<Arc<Webhook>>,
    form: CloudEvents,
}

impl HttpPublisher {
    /// Posts to this address.
    ///
    /// # Errors
    /// [`BrokerError::Client`] if the address is none, or TLS cannot be used.
    pub fn new(url: impl Into<String>) -> Result<Self, BrokerError> {
        let url = url.into();
        let _ = reqwest::Url::parse(&url).map_err(client)?;
        let client = Client::builder().timeout(TIMEOUT).redirect(Policy::none()).build().map_err(client)?;
        Ok(Self { client, url: Destination::One(url.into()), signer: None, form: CloudEvents::default() })
    }

    /// Posts each event to the address that this says. It should depend on the event's aggregate only.
    pub fn url(mut self, url: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        self.url = Destination::each(url);
        self
    }

    /// Signs each request as [Standard Webhooks](https://www.standardwebhooks.com) asks for: HMAC-SHA256 over id, time and body, in the
    /// headers `webhook-id`, `webhook-timestamp` and `webhook-signature`. The secret is base64, with or without `whsec_`.
    ///
    /// # Errors
    /// [`BrokerError::Client`] if the secret is no base64.
    pub fn signed(mut self, secret: &str) -> Result<Self, BrokerError> {
        self.signer = Some(Arc::new(Webhook::new(secret).map_err(client)?));
        Ok(self)
    }

    /// The form of messages.
    pub fn form(mut self, form: CloudEvents) -> Self {
        self.form = form;
        self
    }

    fn headers(&self, event: &Envelope, message: &CloudEventMessage) -> Result<HeaderMap, BoxError> {
        let mut headers = HeaderMap::new();
        let id = event.deduplication_id();
        headers.insert(CONTENT_TYPE, HeaderValue::from_str(&message.content_type)?);
        headers.insert("idempotency-key", HeaderValue::from_str(&id)?);
        for (name, value) in &message.attributes {
            let name: HeaderName = format!("ce-{name}").parse()?;
            headers.insert(name, HeaderValue::from_str(&percent::encode(value))?);
        }
        if let Some(signer) = &self.signer {
            let now = Utc::now().timestamp();
            let signature = signer.sign(&id, now, &message.body)?;
            headers.insert(HEADER_WEBHOOK_ID, HeaderValue::from_str(&id)?);
            headers.insert(HEADER_WEBHOOK_TIMESTAMP, now.into());
            headers.insert(HEADER_WEBHOOK_SIGNATURE, HeaderValue::from_str(&signature)?);
        }
        Ok(headers)
    }
}

impl Publisher for HttpPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let message = self.form.encode(event);
        let headers = self.headers(event, &message).map_err(PublishError::rejected)?;
        let request = self.client.post(&*self.url.of(event)).headers(headers).body(message.body);
        // Without the address: it may hold a password or a token.
        let answer = request.send().await.map_err(|error| PublishError::unavailable(error.without_url()))?;
        judge(&answer)
    }

    fn client_timeout(&self) -> Option<Duration> {
        Some(TIMEOUT)
    }
}

fn judge(answer: &Response) -> Result<(), PublishError> {
    let status = answer.status();
    if status.is_success() {
        return Ok(());
    }
    let text = format!("the receiver answered {status}");
    Err(match status {
        StatusCode::BAD_REQUEST
        | StatusCode::PAYLOAD_TOO_LARGE
        | StatusCode::URI_TOO_LONG
        | StatusCode::UNPROCESSABLE_ENTITY
        | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => PublishError::rejected(text),
        StatusCode::CONFLICT | StatusCode::INTERNAL_SERVER_ERROR => PublishError::rejected_retryable(text),
        _ => match asked(answer.headers()) {
            Some(wait) => PublishError::unavailable(text).after(wait),
            None => PublishError::unavailable(text),
        },
    })
}

/// What `Retry-After` says: seconds, or a date.
fn asked(headers: &HeaderMap) -> Option<Duration> {
    let value: Cow<'_, str> = String::from_utf8_lossy(headers.get(RETRY_AFTER)?.as_bytes());
    if let Ok(seconds) = value.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = DateTime::parse_from_rfc2822(value.trim()).ok()?;
    (date.with_timezone(&Utc) - Utc::now()).to_std().ok()
}

fn client(error: impl Into<BoxError>) -> BrokerError {
    BrokerError::Client { source: error.into() }
}

impl fmt::Debug for HttpPublisher {
    /// Without the address, which may hold a password or a token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpPublisher").field("is_signed", &self.signer.is_some()).finish_non_exhaustive()
    }
}
