//! Finds a machine's `ComputerSystem` among those that a BMC manages.

use serde_json::Value;

use super::connection::{Connection, SERVICE_ROOT};
use super::error::{RedfishError, printable};

/// Maximum number of pages of the systems collection.
const MAX_PAGES: usize = 32;
const MAX_PATH_BYTES: usize = 256;
const MAX_TEXT_CHARS: usize = 100;

pub(crate) struct SystemInfo {
    pub(crate) path: String,
    pub(crate) model: String,
    pub(crate) serial: String,
}

/// The last segment of a path, which by convention is the resource's `Id`.
fn id_of(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
}

/// Lists the IDs of systems for an error message.
fn list_ids(paths: &[String]) -> String {
    let ids: Vec<String> = paths.iter().map(|path| format!("`{}`", id_of(path))).collect();
    ids.join(", ")
}

/// Returns the path of the system with the ID or path `requested`, or of the only system if none is
/// requested.
fn choose<'a>(paths: &'a [String], requested: Option<&str>) -> Result<&'a str, RedfishError> {
    if paths.is_empty() {
        return Err(RedfishError::Invalid("it lists no systems".into()));
    }
    let Some(requested) = requested else {
        if let [only] = paths {
            return Ok(only);
        }
        let message = format!("manages several systems: {}", list_ids(paths));
        return Err(RedfishError::SystemNotChosen(message));
    };
    for path in paths {
        if id_of(path) == requested || path.trim_end_matches('/') == requested.trim_end_matches('/') {
            return Ok(path);
        }
    }
    let message = format!("has no system `{requested}`, only {}", list_ids(paths));
    Err(RedfishError::SystemNotChosen(message))
}

/// The strings of an array of allowable values. `None` if the BMC does not list any.
pub(super) fn allowable_values(values: &Value) -> Option<Vec<String>> {
    let values = values.as_array().filter(|values| !values.is_empty())?;
    Some(
        values
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
    )
}

impl Connection {
    /// Finds the system with the ID or path `requested`. With `None`, the BMC must manage exactly one system.
    pub(crate) async fn find_system(&self, requested: Option<&str>) -> Result<SystemInfo, RedfishError> {
        let paths = self.system_paths().await?;
        let path = choose(&paths, requested)?;
        let system = self.get(path).await?.body;
        let text = |property: &str| printable(system[property].as_str().unwrap_or_default(), MAX_TEXT_CHARS);
        Ok(SystemInfo {
            path: path.to_owned(),
            model: format!("{} {}", text("Manufacturer"), text("Model"))
                .trim()
                .to_owned(),
            serial: text("SerialNumber"),
        })
    }

    /// Returns the paths of all systems, following the pages of the collection.
    async fn system_paths(&self) -> Result<Vec<String>, RedfishError> {
        let root = self.get(SERVICE_ROOT).await?.body;
        let mut next_page = root["Systems"]["@odata.id"].as_str().map(str::to_owned);
        let mut paths = vec![];
        for _ in 0..=MAX_PAGES {
            let Some(link) = next_page else { return Ok(paths) };
            let page = self.get(&link).await?.body;
            let members = page["Members"].as_array().into_iter().flatten();
            for link in members.filter_map(|member| member["@odata.id"].as_str()) {
                let path = self.resolve(link)?.path().to_owned();
                if path.len() > MAX_PATH_BYTES {
                    return Err(RedfishError::Invalid("a system's path is too long".into()));
                }
                paths.push(path);
            }
            next_page = page["Members@odata.nextLink"].as_str().map(str::to_owned);
        }
        Err(RedfishError::Invalid(
            "its list of systems has too many pages".into(),
        ))
    }
}
