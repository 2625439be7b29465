//! Encodes the admin requests that members send each other, and their answers. Both are JSON, and travel over the
//! peer transport as the service `ADMIN`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::{ApiError, Request};

/// A `Result` whose JSON has the key `ok` or `err`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    Ok(Value),
    Err(ApiError),
}

/// Encodes a request.
pub fn encode_request(request: &Request) -> Result<Bytes, ApiError> {
    Ok(serde_json::to_vec(request).map_err(internal)?.into())
}

/// Encodes the answer to a request.
pub fn encode_answer(result: Result<Value, ApiError>) -> Bytes {
    let answer = result.map_or_else(Answer::Err, Answer::Ok);
    serde_json::to_vec(&answer).unwrap_or_default().into()
}

/// Decodes the result of [`encode_answer`].
pub fn decode_answer(answer: &[u8]) -> Result<Value, ApiError> {
    match serde_json::from_slice(answer).map_err(internal)? {
        Answer::Ok(value) => Ok(value),
        Answer::Err(error) => Err(error),
    }
}

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(500, "internal", error.to_string(), "this is a bug, or the members run incompatible versions")
}
