//! The operations on the audit log: queries, maintenance, and the collection of other services' records.
//! `audit_log` stores the records.

mod operations;
mod outboxes;
