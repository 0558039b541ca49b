//! The permissions of a request.

/// The permissions of one request, and the name of its user. Returned by the callback of
/// [`Dashboard::new`](super::Dashboard::new).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// `None` if access is denied.
    user: Option<String>,
    may_repair: bool,
    may_reveal: bool,
}

impl Access {
    /// Rejects the request with status 403.
    pub fn denied() -> Self {
        Self { user: None, may_repair: false, may_reveal: false }
    }

    /// Allows viewing every page, including IDs, headers and the payload fields that are not redacted.
    ///
    /// A blank `user` denies access.
    pub fn read(user: impl Into<String>) -> Self {
        Self { user: Some(user.into()).filter(|user| !user.trim().is_empty()), ..Self::denied() }
    }

    /// Like [`read`](Self::read), and also allows repairs, which the audit log records under the name `user`.
    pub fn repair(user: impl Into<String>) -> Self {
        Self { may_repair: true, ..Self::read(user) }
    }

    /// Also allows viewing redacted fields, and the error messages of handlers and publishers, which may quote them.
    ///
    /// Replacing a payload requires this, so that a placeholder is never saved. Each revealed payload is logged at the
    /// `INFO` level with the user's name.
    pub fn with_reveal(self) -> Self {
        Self { may_reveal: true, ..self }
    }

    pub(super) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    pub(super) fn may_repair(&self) -> bool {
        self.may_repair
    }

    pub(super) fn may_reveal(&self) -> bool {
        self.may_reveal
    }
}
