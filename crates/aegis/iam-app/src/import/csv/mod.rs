//! Imports users from the CSV files of spreadsheets and other identity providers.

mod cells;
mod importer;
mod status;
mod table;
