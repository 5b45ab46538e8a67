//! Random bytes for secrets, and digests for derived IDs.

use hearth_service::error::ApiError;

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], ApiError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| {
        ApiError::internal("getting random bytes", std::io::Error::other(error.to_string()))
    })?;
    Ok(bytes)
}

/// Returns the first 128 bits of the SHA-256 of a value's JSON. Stored IDs are derived from it.
pub(crate) fn digest(value: &impl serde::Serialize) -> u128 {
    let json = serde_json::to_vec(value).unwrap_or_default();
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &json);
    u128::from_be_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
}
