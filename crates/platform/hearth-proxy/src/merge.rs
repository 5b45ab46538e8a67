//! Merges the OpenAPI documents of all services into one.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::routes::{SERVICE_PREFIX, shape};

/// Paths that the proxy serves itself.
pub(crate) const PROXY_PATHS: [&str; 8] = [
    "/.well-known/hearth",
    "/health",
    "/healthz",
    "/livez",
    "/metrics",
    "/openapi.json",
    "/readyz",
    "/version",
];
const METHODS: [&str; 8] = [
    "get", "put", "post", "delete", "options", "head", "patch", "trace",
];
const COMPONENT_REF_PREFIX: &str = "#/components/";

/// Components by their key `SECTION/NAME`, such as `schemas/Error`.
type Components = BTreeMap<String, Value>;
/// Maps the old key of each renamed component to its new key.
type Renames = BTreeMap<String, String>;

/// Merges the documents of the named services. If names or paths collide, the earlier service keeps them and
/// the later one gets a prefix.
pub(crate) fn merge(documents: &[(&str, &Value)]) -> Value {
    let proxy_document: Value = serde_json::from_str(include_str!("openapi.json")).unwrap_or_default();
    let mut merged = MergedDocument::default();
    for (service, document) in documents {
        merged.add(service, document, &PROXY_PATHS);
    }
    // The proxy's own document supplies the paths that were skipped above, and the top-level fields.
    merged.add("api", &proxy_document, &[]);

    let mut document = proxy_document;
    document["info"]["version"] = hearth_service::VERSION.into();
    document["paths"] = merged.paths.into();
    document["tags"] = merged.tags.into();
    document["components"] = json!({});
    for (key, component) in merged.components {
        if let Some((section, name)) = key.split_once('/') {
            document["components"][section][name] = component;
        }
    }
    document
}

#[derive(Default)]
struct MergedDocument {
    paths: Map<String, Value>,
    /// The shape of each path that is in use: its segments, with `None` for a parameter. Two paths with the
    /// same shape collide.
    shapes: BTreeSet<Vec<Option<String>>>,
    operation_ids: BTreeSet<String>,
    components: Components,
    tags: Vec<Value>,
}

impl MergedDocument {
    /// Adds a service's components, tags and paths, except for the paths in `skipped`.
    fn add(&mut self, service: &str, document: &Value, skipped: &[&str]) {
        let components = flatten_components(document);
        let renames = self.choose_renames(service, &components);
        for (key, component) in &components {
            let key = renames.get(key).unwrap_or(key);
            self.components
                .insert(key.clone(), apply_renames(component, &renames));
        }

        for (path, item) in entries(&document["paths"]) {
            if skipped.contains(&path.as_str()) {
                continue;
            }
            let mut item = apply_renames(item, &renames);
            for method in METHODS {
                if let Some(Value::Object(operation)) = item.get_mut(method) {
                    self.make_id_unique(service, operation);
                    inline_security(operation, document, &renames);
                }
            }
            let is_unclaimed = self.shapes.insert(shape(path));
            if is_unclaimed {
                self.paths.insert(path.clone(), item);
            } else {
                // An earlier service has this path, so publish it as `/services/SERVICE/PATH`.
                self.paths
                    .insert(format!("{SERVICE_PREFIX}{service}{path}"), item);
            }
        }

        for tag in document["tags"].as_array().into_iter().flatten() {
            if !self.tags.iter().any(|existing| existing["name"] == tag["name"]) {
                self.tags.push(tag.clone());
            }
        }
    }

    /// Chooses new names for the components of `service` that collide with different components of the same
    /// name. Identical components are shared.
    ///
    /// Renaming a component changes those that refer to it, so this repeats until no collision is left.
    fn choose_renames(&self, service: &str, components: &Components) -> Renames {
        // For example, `Key` of the service `flashdns` becomes `FlashdnsKey`.
        let prefix: String = service.split('-').map(capitalize).collect();
        let mut renames = Renames::new();
        loop {
            let collision = components.iter().find(|(key, component)| {
                if renames.contains_key(*key) {
                    return false;
                }
                let existing = self.components.get(*key);
                existing.is_some_and(|existing| *existing != apply_renames(component, &renames))
            });
            let Some((key, _)) = collision else {
                return renames;
            };
            let (section, name) = key.split_once('/').unwrap_or_default();
            let preferred_key = format!("{section}/{prefix}{}", capitalize(name));
            let is_taken = |candidate: &str| {
                self.components.contains_key(candidate) || components.contains_key(candidate)
            };
            renames.insert(key.clone(), unique_name(&preferred_key, &is_taken));
        }
    }

    fn make_id_unique(&mut self, service: &str, operation: &mut Map<String, Value>) {
        let Some(Value::String(id)) = operation.get_mut("operationId") else {
            return;
        };
        if self.operation_ids.contains(id) {
            let prefixed = format!("{}_{id}", service.replace('-', "_"));
            *id = unique_name(&prefixed, &|id| self.operation_ids.contains(id));
        }
        self.operation_ids.insert(id.clone());
    }
}

/// Gives an operation its own `security` field, which is the document's default unless the operation has
/// one already. The default cannot stay at the top level, where it would apply to other services too.
fn inline_security(operation: &mut Map<String, Value>, document: &Value, renames: &Renames) {
    let security = operation.get("security").or_else(|| document.get("security"));
    let Some(Value::Array(requirements)) = security else {
        return;
    };
    // Each requirement maps the names of security schemes to scopes, and a scheme may have been renamed.
    let mut renamed_requirements = Vec::new();
    for requirement in requirements {
        let mut schemes = Map::new();
        for (scheme, scopes) in entries(requirement) {
            schemes.insert(merged_scheme_name(scheme, renames).to_owned(), scopes.clone());
        }
        renamed_requirements.push(Value::Object(schemes));
    }
    operation.insert("security".to_owned(), Value::Array(renamed_requirements));
}

/// Returns the name that a service's security scheme has in the merged document.
fn merged_scheme_name<'a>(scheme: &'a str, renames: &'a Renames) -> &'a str {
    let new_key = renames.get(&format!("securitySchemes/{scheme}"));
    let new_name = new_key.and_then(|key| key.strip_prefix("securitySchemes/"));
    new_name.unwrap_or(scheme)
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn flatten_components(document: &Value) -> Components {
    let mut flattened = Components::new();
    for (section, components) in entries(&document["components"]) {
        for (name, component) in entries(components) {
            flattened.insert(format!("{section}/{name}"), component.clone());
        }
    }
    flattened
}

/// Returns `value` with its component references renamed. Every string is checked, because references appear
/// in discriminator mappings as well as in `$ref`.
fn apply_renames(value: &Value, renames: &Renames) -> Value {
    match value {
        Value::String(text) => {
            let old_key = text.strip_prefix(COMPONENT_REF_PREFIX);
            match old_key.and_then(|key| renames.get(key)) {
                Some(new_key) => format!("{COMPONENT_REF_PREFIX}{new_key}").into(),
                None => value.clone(),
            }
        }
        Value::Array(items) => items.iter().map(|item| apply_renames(item, renames)).collect(),
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(name, field)| (name.clone(), apply_renames(field, renames)));
            Value::Object(fields.collect())
        }
        _ => value.clone(),
    }
}

/// Returns `preferred`, with a number appended if the name is taken.
fn unique_name(preferred: &str, is_taken: &dyn Fn(&str) -> bool) -> String {
    let mut name = preferred.to_owned();
    let mut number = 1;
    while is_taken(&name) {
        number += 1;
        name = format!("{preferred}{number}");
    }
    name
}

fn capitalize(word: &str) -> String {
    let (first, rest) = word.split_at_checked(1).unwrap_or(("", word));
    first.to_uppercase() + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many levels of references are compared. A limit is needed, because a schema may be recursive.
    const REF_DEPTH: u8 = 5;

    /// Returns `value` with its references replaced by their targets, up to `depth` levels.
    fn resolve_refs(value: &Value, document: &Value, depth: u8) -> Value {
        match value {
            Value::String(text) if text.starts_with(COMPONENT_REF_PREFIX) => {
                // Without its leading `#`, a reference is a JSON pointer.
                let target = document
                    .pointer(&text[1..])
                    .unwrap_or_else(|| panic!("{text} is missing"));
                if depth == 0 {
                    return Value::Null;
                }
                resolve_refs(target, document, depth - 1)
            }
            Value::Array(items) => items
                .iter()
                .map(|item| resolve_refs(item, document, depth))
                .collect(),
            Value::Object(fields) => fields
                .iter()
                .map(|(name, field)| (name.clone(), resolve_refs(field, document, depth)))
                .collect(),
            _ => value.clone(),
        }
    }

    #[test]
    fn every_committed_operation_keeps_its_meaning_under_a_unique_id() {
        let documents = crate::routes::tests::documents();
        let named: Vec<_> = documents
            .iter()
            .map(|(name, document)| (*name, document))
            .collect();
        let merged = merge(&named);
        let mut ids = BTreeSet::new();
        for (service, document) in named {
            for (path, item) in entries(&document["paths"]) {
                if PROXY_PATHS.contains(&path.as_str()) {
                    continue;
                }
                // A path that collides has moved below its service's prefix.
                let moved = merged["paths"].get(format!("{SERVICE_PREFIX}{service}{path}"));
                let merged_item = moved.unwrap_or_else(|| &merged["paths"][path]);
                for method in METHODS.into_iter().filter(|method| item.get(method).is_some()) {
                    assert!(
                        ids.insert(merged_item[method]["operationId"].as_str().unwrap()),
                        "{path}"
                    );
                    for part in ["parameters", "requestBody", "responses"] {
                        let before = resolve_refs(&item[method][part], document, REF_DEPTH);
                        let after = resolve_refs(&merged_item[method][part], &merged, REF_DEPTH);
                        assert_eq!(after, before, "{method} {path}");
                    }
                }
            }
        }
        // Guard against a loop that has compared almost nothing.
        assert!(ids.len() > 150, "{}", ids.len());
        assert!(merged["paths"]["/.well-known/hearth"]["get"].is_object());
    }

    #[test]
    fn collisions_are_renamed_and_equal_components_are_shared() {
        // The services `a` and `b-c` use the same names, but differ in the schema `Key` and the security
        // scheme. The operation's field `x` stands for any place that refers to a schema.
        let document = |key_type: &str, scheme: &str| {
            json!({
                "security": [{"token": []}],
                "paths": {"/v1/keys": {"get": {"operationId": "list", "x": "#/components/schemas/AList"}}},
                "components": {
                    "securitySchemes": {"token": {"scheme": scheme}},
                    "schemas": {
                        "AList": {"items": {"$ref": "#/components/schemas/Key"}},
                        "Error": {"type": "object"},
                        "Key": {"type": key_type},
                    },
                },
            })
        };
        let merged = merge(&[
            ("a", &document("string", "bearer")),
            ("b-c", &document("integer", "basic")),
        ]);
        assert_eq!(
            merged["paths"]["/services/b-c/v1/keys"]["get"],
            json!({"operationId": "b_c_list", "x": "#/components/schemas/BCAList", "security": [{"BCToken": []}]})
        );
        assert_eq!(
            merged["paths"]["/v1/keys"]["get"]["security"],
            json!([{"token": []}])
        );
        // `Key` differs, so `AList`, which refers to it, is renamed too. `Error` is the same in both services.
        let schemas = &merged["components"]["schemas"];
        assert_eq!(schemas["BCAList"]["items"]["$ref"], "#/components/schemas/BCKey");
        assert_eq!(schemas["Key"]["type"], "string");
        assert!(schemas.get("BCError").is_none());
    }
}
