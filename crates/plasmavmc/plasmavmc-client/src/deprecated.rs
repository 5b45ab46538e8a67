//! Former names of public items, so that programs written against earlier releases still compile. Each is
//! exported at its original path. The aliases in [`crate::types`] are defined there.

#[deprecated(note = "use `LAST_EVENT_ID_HEADER`")]
pub const LAST_EVENT: &str = crate::events::LAST_EVENT_ID_HEADER;

#[deprecated(note = "use `IDEMPOTENCY_KEY_HEADER`")]
pub const KEY_HEADER: &str = crate::IDEMPOTENCY_KEY_HEADER;

#[deprecated(note = "use `WAITING_REASON_PREFIX`")]
pub const WAITING: &str = crate::startup::WAITING_REASON_PREFIX;
