//! Checks that the OpenAPI documents of all services follow the resource model. An exception needs a row here,
//! with its reason.

use std::collections::{BTreeMap, BTreeSet};

use iam_client::projects::ResourceKind;
use serde_json::Value;

const SERVICES: [&str; 6] = ["aegis", "flaredb", "flashdns", "kindling", "monitor", "plasmavmc"];

/// Lists that cannot be filtered or sorted.
const LISTS_WITHOUT_OPTIONS: [(&str, &str); 3] = [
    (
        "monitor /v1/monitoring/targets",
        "its items, in the format of Prometheus, have only labels to select by",
    ),
    (
        "flaredb /v1/databases/{name}/keys",
        "its items are a tenant's keys, which have no fields",
    ),
    (
        "monitor /v1/monitoring/logs",
        "it returns the last lines that match its own filters, and has no pages",
    ),
];

/// Collections whose items have a name and an ID, but whose paths take only one of them.
const PATHS_WITH_ONE_KEY: [(&str, &str); 5] = [
    (
        "aegis /v1/deleted-projects",
        "takes the ID; several deleted projects can have one name",
    ),
    (
        "aegis /v1/keys",
        "takes the ID; the name of an API key is not unique",
    ),
    ("flashdns /v1/zones", "a zone's ID is its name"),
    (
        "plasmavmc /v1/orphans",
        "takes the ID; orphans of different projects can have one name",
    ),
    (
        "plasmavmc /v1/projects/{project}/trash",
        "takes the ID; the trash can hold several items of one name",
    ),
];

fn document(service: &str) -> Value {
    let path = format!("{}/../../../openapi/{service}.json", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

/// Returns the properties of a schema, with those of the schemas that it refers to or combines.
fn properties<'a>(document: &'a Value, schema: &'a Value) -> BTreeMap<&'a str, &'a Value> {
    if let Some(target) = schema["$ref"].as_str() {
        return properties(document, document.pointer(&target[1..]).unwrap());
    }
    let own = schema["properties"].as_object().into_iter().flatten();
    let mut all: BTreeMap<_, _> = own.map(|(name, schema)| (name.as_str(), schema)).collect();
    for part in schema["allOf"].as_array().into_iter().flatten() {
        all.extend(properties(document, part));
    }
    all
}

fn response(operation: &Value) -> &Value {
    &operation["responses"]["200"]["content"]["application/json"]["schema"]
}

/// Returns the fields of the items that a GET operation lists.
fn item_fields<'a>(document: &'a Value, get: &'a Value) -> BTreeSet<&'a str> {
    let page = properties(document, response(get));
    let arrays = page.into_values().chain([response(get)]);
    let fields = arrays.flat_map(|array| properties(document, &array["items"]).into_keys());
    fields.collect()
}

fn parameter<'a>(operation: &'a Value, name: &str) -> Option<&'a Value> {
    let mut parameters = operation["parameters"].as_array().into_iter().flatten();
    parameters.find(|parameter| parameter["name"] == name)
}

/// Returns the paths of Hearth's own API, without those of foreign protocols.
fn paths(document: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let paths = document["paths"].as_object().unwrap().iter();
    paths.filter(|(path, _)| path.starts_with("/v1/"))
}

fn is_list(get: &Value) -> bool {
    let is_named_list = get["operationId"]
        .as_str()
        .is_some_and(|id| id.starts_with("list_"));
    is_named_list || parameter(get, "limit").is_some()
}

fn names(exceptions: &[(&str, &str)]) -> BTreeSet<String> {
    exceptions
        .iter()
        .map(|(name, _reason)| (*name).to_owned())
        .collect()
}

#[test]
fn every_list_can_be_filtered_and_sorted() {
    let mut lacking = BTreeSet::new();
    for service in SERVICES {
        let document = document(service);
        for (path, item) in paths(&document).filter(|(_, item)| is_list(&item["get"])) {
            let takes = |name| parameter(&item["get"], name).is_some();
            let has_labels = item_fields(&document, &item["get"]).contains("labels");
            if !takes("field_selector") || !takes("sort") || takes("label_selector") != has_labels {
                lacking.insert(format!("{service} {path}"));
            }
        }
    }
    assert_eq!(lacking, names(&LISTS_WITHOUT_OPTIONS));
}

#[test]
fn every_path_takes_a_name_or_an_id() {
    let mut lacking = BTreeSet::new();
    for service in SERVICES {
        let document = document(service);
        for (path, item) in paths(&document) {
            for (start, _) in path.match_indices("/{") {
                let collection = &path[..start];
                let name = path[start + 2..].split('}').next().unwrap();
                let fields = item_fields(&document, &document["paths"][collection]["get"]);
                let has_both = collection == "/v1/projects" || fields.is_superset(&["id", "name"].into());
                for operation in item.as_object().unwrap().values() {
                    // This operation looks among the deleted projects, by name or ID.
                    let takes_id = operation["operationId"] == "undelete_project"
                        || parameter(operation, name).unwrap()["x-accepts-id"] == true;
                    if has_both && !takes_id {
                        lacking.insert(format!("{service} {collection}"));
                    }
                }
            }
        }
    }
    assert_eq!(lacking, names(&PATHS_WITH_ONE_KEY));
}

/// Fields that are named after a kind with IDs, but take only a name or only an ID.
const FIELDS_WITH_ONE_KEY: [(&str, &str); 4] = [
    (
        "aegis create_vm_token vm",
        "PlasmaVMC sends the ID here, and the name beside it",
    ),
    (
        "flashdns change_records vm",
        "a record follows whichever VM has the name",
    ),
    (
        "flashdns import_zone_files project",
        "the body is too large to be buffered before its permission is checked",
    ),
    (
        "flashdns migrate_zone project",
        "the body is too large to be buffered before its permission is checked",
    ),
];

#[test]
fn every_reference_in_a_body_takes_a_name_or_an_id() {
    const KINDS: [&str; 8] = [
        "project",
        "vm",
        "volume",
        "image",
        "snapshot",
        "organisation",
        "folder",
        "subject",
    ];
    fn check(document: &Value, schema: &Value, depth: usize, lacking: &mut Vec<String>) {
        let variants = schema["oneOf"].as_array().into_iter().flatten();
        for inner in variants.chain(schema.get("items")) {
            check(document, inner, depth, lacking);
        }
        for (name, field) in properties(document, schema) {
            let last_word = name.rsplit('_').next().unwrap().trim_end_matches('s');
            let is_text = [&field["type"], &field["items"]["type"]]
                .map(Value::to_string)
                .concat()
                .contains("string");
            if KINDS.contains(&last_word) && is_text && field["x-accepts-id"] != true {
                lacking.push(name.to_owned());
            }
            if depth > 0 {
                check(document, field, depth - 1, lacking);
            }
        }
    }

    let mut lacking = BTreeSet::new();
    for service in SERVICES {
        let document = document(service);
        for operation in paths(&document).flat_map(|(_, item)| item.as_object().unwrap().values()) {
            let mut fields = Vec::new();
            let body = &operation["requestBody"]["content"]["application/json"]["schema"];
            check(&document, body, 4, &mut fields);
            let id = operation["operationId"].as_str().unwrap();
            lacking.extend(fields.iter().map(|field| format!("{service} {id} {field}")));
        }
    }
    assert_eq!(lacking, names(&FIELDS_WITH_ONE_KEY));
}

/// Where the resources of a kind that projects own are listed, or else why the kind has no labels.
#[expect(clippy::panic, reason = "test helper")]
fn labeled_collection(kind: ResourceKind) -> Result<(&'static str, &'static str), &'static str> {
    let in_project = |collection| Ok(("plasmavmc", collection));
    match kind.info().name {
        "vms" => in_project("/v1/projects/{project}/vms"),
        "volumes" => in_project("/v1/projects/{project}/volumes"),
        "floating_ips" => in_project("/v1/projects/{project}/floating-ips"),
        "load_balancers" => in_project("/v1/projects/{project}/load-balancers"),
        "networks" => in_project("/v1/projects/{project}/networks"),
        "security_groups" => in_project("/v1/projects/{project}/security-groups"),
        "placement_groups" => in_project("/v1/projects/{project}/groups"),
        "images" => in_project("/v1/projects/{project}/images"),
        "snapshots" => in_project("/v1/projects/{project}/vms/{vm}/snapshots"),
        "backup_schedules" => in_project("/v1/projects/{project}/backup-schedules"),
        "dns_zones" => Ok(("flashdns", "/v1/zones")),
        "tsig_keys" => Ok(("flashdns", "/v1/keys")),
        "databases" => Ok(("flaredb", "/v1/databases")),
        "service_accounts" => Ok(("aegis", "/v1/projects/{project}/service-accounts")),
        "backups" => Err("a backup never changes, and lives in a repository that other clusters also read"),
        "trash_items" => {
            Err("an item holds deleted resources, which get their labels back when they are restored")
        }
        "port_forwards" | "dns_names" | "devices" => Err("they are parts of a floating IP, a zone or a VM"),
        "role_bindings" | "deny_policies" => Err("they are rules that never change, and have no name"),
        name if name == "vcpus" || kind.is_size() => Err("it is a quantity"),
        name => panic!("give `{name}` labels, or a reason to have none"),
    }
}

#[test]
fn every_kind_of_project_resource_has_labels() {
    let collections = ResourceKind::all().filter_map(|kind| labeled_collection(kind).ok());
    let mut lacking = Vec::new();
    for (service, collection) in collections.chain([("aegis", "/v1/projects")]) {
        let document = document(service);
        let member = paths(&document).find(|(path, _)| {
            let parameter = path
                .strip_prefix(collection)
                .and_then(|rest| rest.strip_prefix("/{"));
            parameter.is_some_and(|parameter| !parameter.contains('/'))
        });
        let (_, member) = member.unwrap();
        let collection_item = &document["paths"][collection];
        let body =
            |operation: &Value| operation["requestBody"]["content"]["application/json"]["schema"].clone();
        let has_labels = |schema: &Value| properties(&document, schema).contains_key("labels");
        for (place, has_labels) in [
            (
                "list",
                parameter(&collection_item["get"], "label_selector").is_some(),
            ),
            ("create", has_labels(&body(&collection_item["post"]))),
            ("get", has_labels(response(&member["get"]))),
            ("update", has_labels(&body(&member["patch"]))),
        ] {
            if !has_labels {
                lacking.push(format!("{place} {collection}"));
            }
        }
    }
    assert_eq!(lacking, [""; 0]);
}
