//! The error responses of the JSON API.

use std::fmt::Display;

use dlc_client::ClientError;
use serde_json::{Value, json};

use crate::message::Response;

/// An error response. Each typed error of an endpoint converts to it.
///
/// The body is `{"error": MESSAGE, "code": CODE}`. Clients match on the code, never on the message.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    /// The status code: 4xx for a fault of the request, 503 if a retry may succeed, otherwise 500.
    pub(crate) status: u16,
    /// The JSON body.
    pub(crate) body: Value,
}

impl HttpError {
    /// Creates an error response. `code` identifies the kind of error, in snake case.
    pub(crate) fn new(status: u16, code: &'static str, message: impl Display) -> HttpError {
        HttpError { status, body: json!({ "error": message.to_string(), "code": code }) }
    }
}

impl From<ClientError> for HttpError {
    fn from(error: ClientError) -> HttpError {
        HttpError::new(error.kind().http_status(), error.kind().code(), error)
    }
}

impl From<HttpError> for Response {
    fn from(error: HttpError) -> Response {
        Response::json(error.status, &error.body)
    }
}

#[cfg(test)]
mod tests {
    use dlc_messages::client::Refusal;

    use super::*;

    #[test]
    fn a_fault_of_the_server_is_not_blamed_on_the_request() {
        let error = HttpError::from(ClientError::Refused(Refusal::ProtocolViolation));
        assert_eq!(error.status, 500);
        assert_eq!(error.body["code"], "internal");
    }
}
