//! Credentials for programs: service accounts, API keys and signed assertions.

pub(crate) mod api_keys;
mod assertions;
mod service_accounts;
