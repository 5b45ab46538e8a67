//! Imports users from the CSV files of spreadsheets and other identity providers.

mod cells;
pub(super) mod importer;
mod status;
mod table;
