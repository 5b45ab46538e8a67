//! Bulk import of users from a CSV file or a Keycloak realm, and export as a realm.

mod csv;
mod decode;
mod importer;
mod limits;
mod realm;
mod writer;

pub use importer::UserImporter;
pub use realm::export::RealmExporter;
