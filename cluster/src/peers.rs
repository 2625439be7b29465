//! Admin requests between members. Both directions are JSON.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::{ApiError, Request};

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

/// Encodes the response to one.
pub fn encode_answer(result: Result<Value, ApiError>) -> Bytes {
    serde_json::to_vec(&result.map_or_else(Answer::Err, Answer::Ok)).unwrap_or_default().into()
}

/// Decodes that response.
pub fn decode_answer(answer: &[u8]) -> Result<Value, ApiError> {
    match serde_json::from_slice(answer).map_err(internal)? {
        Answer::Ok(value) => Ok(value),
        Answer::Err(error) => Err(error),
    }
}

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(500, "internal", error.to_string(), "this is a bug, or the members run incompatible versions")
}
