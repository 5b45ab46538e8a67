//! Adds to the OpenAPI document what utoipa's attributes cannot express: limits from `plasmavmc-core`, shared
//! patterns, and fields that the client's structs do not have.

use hearth_api::NAME_PATTERN;
use plasmavmc_client::container::Container;
use plasmavmc_client::groups::{GroupConfig, GroupDetails};
use plasmavmc_client::hardware::{MAX_CDROM_DRIVES, MAX_DATA_DISKS};
use plasmavmc_client::images::ImageDetails;
use plasmavmc_client::integrity::ImageCopy;
use plasmavmc_client::networks::{NetworkConfig, NetworkDetails};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_core::nic::MAX_NICS;
use plasmavmc_core::{Limits, MAX_DISK_BYTES, MAX_RULES, MAX_SECURITY_GROUPS, MIN_VOLUME_BYTES};
use plasmavmc_vms::vm::settings::MAX_STOP_TIMEOUT_S;
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::vm_create::USER_DATA_BASE64;

const IMAGE_NAME_PATTERN: &str = "^[a-z]([a-z0-9.-]{0,61}[a-z0-9])?$";
const MIB: u64 = 1 << 20;

/// Fields that the server handles but the client's structs lack, as `(schema, field, JSON type,
/// description)`.
const ADDED_FIELDS: [(&str, &str, &str, &str); 8] = [
    (
        "VmCreate",
        "kernel",
        "string",
        "Name of the kernel image for `microvm` and `firecracker`. Default: the image's, else `microvm-kernel` for a container, else the node's kernel.",
    ),
    (
        "VmCreate",
        "ttl_s",
        "integer",
        "Time to live: the seconds after which the VM is deleted, at most 366 days.",
    ),
    (
        "Volume",
        "deletion_protection",
        "boolean",
        "It can be neither deleted nor overwritten.",
    ),
    (
        "VolumeCreate",
        "deletion_protection",
        "boolean",
        "Refuse to delete or overwrite it.",
    ),
    (
        "Node",
        "vcpus_allocatable",
        "integer",
        "The vCPUs that VMs may claim in all, with overcommit.",
    ),
    (
        "Node",
        "memory_bytes_allocatable",
        "integer",
        "The memory that VMs may claim in all, without the host's reserve.",
    ),
    (
        "Operation",
        "cancellable",
        "boolean",
        "The caller can cancel it now. Only lists report this.",
    ),
    (
        "SecurityGroup",
        "delete_when_unused",
        "boolean",
        "It is deleted once nothing uses it. Lists do not report this.",
    ),
];

/// The schemas of the client's structs that the server sends or reads with `labels` beside their own fields.
const LABELED_SCHEMAS: &[&str] = &[
    "Image",
    "ImageDownload",
    "SecurityGroup",
    "SecurityGroupCreate",
    "Volume",
    "VolumeCreate",
];

/// Edits the document that utoipa has generated. Assigning to a missing JSON member creates that member.
pub(super) fn complete(document: &mut Value) {
    hearth_api::labels::add_to_schemas(document, LABELED_SCHEMAS);
    let schemas = &mut document["components"]["schemas"];
    add_vm_details(schemas);
    add_network_details(schemas);
    add_group_details(schemas);
    add_integrity(schemas);
    schemas["Node"]["properties"]["usage"] = json!({
        "$ref": "#/components/schemas/CurrentUsage",
        "description": "Its current usage, while it is up.",
    });
    for (schema, field, kind, description) in ADDED_FIELDS {
        schemas[schema]["properties"][field] = json!({"type": kind, "description": description});
    }
    for (schema, field, keywords) in constraints() {
        merge(&mut schemas[schema]["properties"][field], keywords);
    }

    // Every list is paginated, even if the client's struct for the list has no page token.
    for (name, schema) in entries(schemas) {
        if name.ends_with("List") && schema["properties"].get("next_page_token").is_none() {
            schema["properties"]["next_page_token"] = json!({
                "type": ["string", "null"],
                "description": "Pass this as `page_token` to get the next page. Absent on the last page.",
            });
        }
    }

    // `paths` maps each path to its operations, by HTTP method.
    let operations = entries(&mut document["paths"]).flat_map(|(_path, methods)| entries(methods));
    for (_method, operation) in operations {
        if let Some(parameters) = operation.get_mut("parameters").and_then(Value::as_array_mut) {
            parameters.iter_mut().for_each(constrain_parameter);
        }
        if let Some(content) = operation.pointer_mut("/requestBody/content") {
            complete_body(content);
        }
    }
}

/// Adds the fields of [`VmDetails`] to the `Vm` schema. Two of them, `settings` and `description`, are also
/// added to `VmCreate`.
fn add_vm_details(schemas: &mut Value) {
    // Add the schemas that those fields refer to.
    let mut referenced = Vec::new();
    VmDetails::schemas(&mut referenced);
    referenced.push(("Container".to_owned(), Container::schema()));
    for (name, schema) in referenced {
        if schemas.get(&name).is_none() {
            schemas[name] = json!(schema);
        }
    }

    let extra_fields = own_properties(json!(VmDetails::schema()));
    schemas["VmCreate"]["properties"]["settings"] = extra_fields["settings"].clone();
    schemas["VmCreate"]["properties"]["description"] = extra_fields["description"].clone();
    schemas["VmCreate"]["properties"]["container"] = json!({
        "$ref": "#/components/schemas/Container",
        "description": "How to run the image, if that is a container image. `disk_bytes` is then the size of its writable layer.",
    });
    merge(&mut schemas["Vm"]["properties"], extra_fields);
}

/// Gives the `NetworkCreate` schema the fields of [`NetworkConfig`], and adds those of [`NetworkDetails`] to
/// `Network`.
fn add_network_details(schemas: &mut Value) {
    schemas["NetworkCreate"]["properties"] = json!(NetworkConfig::schema())["properties"].take();
    let extra_fields = own_properties(json!(NetworkDetails::schema()));
    merge(&mut schemas["Network"]["properties"], extra_fields);
}

/// Gives the `GroupCreate` schema the fields of [`GroupConfig`], and adds those of [`GroupDetails`] to `Group`.
fn add_group_details(schemas: &mut Value) {
    schemas["GroupCreate"]["properties"] = json!(GroupConfig::schema())["properties"].take();
    let extra_fields = own_properties(json!(GroupDetails::schema()));
    merge(&mut schemas["Group"]["properties"], extra_fields);
}

/// Adds the fields by which get responses show the integrity of a volume, and of an image's copies.
fn add_integrity(schemas: &mut Value) {
    schemas["Volume"]["properties"]["integrity"] = json!({
        "$ref": "#/components/schemas/Integrity",
        "description": "The last check of the volume. Only get responses include it.",
    });
    schemas["ImageCopy"] = json!(ImageCopy::schema());
    let extra_fields = own_properties(json!(ImageDetails::schema()));
    merge(&mut schemas["ProjectImage"]["properties"], extra_fields);
}

/// Returns the JSON Schema keywords to merge into each field, as `(schema, field, keywords)`. An entry with a
/// `type` defines a field that the client's struct lacks.
fn constraints() -> Vec<(&'static str, &'static str, Value)> {
    let limits = Limits::default();
    let name = || json!({"pattern": NAME_PATTERN, "minLength": 1, "maxLength": 63});
    let range = |minimum: u64, maximum: u64| json!({"minimum": minimum, "maximum": maximum});
    let whole_mib_range =
        |minimum, maximum| json!({"minimum": minimum, "maximum": maximum, "multipleOf": MIB});
    let at_most = |items: usize| json!({"maxItems": items});
    // An IPv4 subnet with a prefix length from 16 to 29.
    let subnet = json!({"pattern": r"^([0-9]{1,3}\.){3}[0-9]{1,3}/(1[6-9]|2[0-9])$"});

    let user_data = json!({
        "type": "string",
        "description": "A user data file in Base64, instead of `user_data`. It may be UTF-8 or UTF-16, and may be \
            compressed with gzip: by default at most 64 KiB as given and 1 MiB decompressed.",
    });
    let cdroms = json!({
        "type": "array", "items": {"type": "string"}, "maxItems": MAX_CDROM_DRIVES,
        "description": "Names of the ISO images in the CD-ROM drives, in order.",
    });
    let data_disks = json!({
        "type": "array", "items": {"$ref": "#/components/schemas/DataDisk"}, "maxItems": MAX_DATA_DISKS,
        "description": "Volumes to create with the VM, named `VM-disk2` and so on. Default: those of the image.",
    });
    let disks = json!({
        "type": "array", "items": {"$ref": "#/components/schemas/DiskOptions"}, "maxItems": 1 + MAX_DATA_DISKS,
        "description": "The options of the VM's disks: first the one that it boots from, then its volumes in order.",
    });
    let nics = json!({
        "type": "array", "items": {"$ref": "#/components/schemas/NicCreate"}, "maxItems": MAX_NICS,
        "description": "Further NICs. An entry with index 0 configures the primary NIC.",
    });
    let pool = |description: &str| json!({"type": ["string", "null"], "pattern": NAME_PATTERN, "description": description});

    vec![
        ("VmCreate", "name", name()),
        (
            "VmCreate",
            "pool",
            pool("Storage pool of its local disks. Default: `default`."),
        ),
        (
            "VolumeCreate",
            "pool",
            pool("Storage pool of a local volume. Default: that of its source, or `default`."),
        ),
        ("Volume", "pool", pool("The storage pool of a local volume.")),
        ("VmCreate", "vcpus", range(1, limits.max_vcpus.into())),
        (
            "VmCreate",
            "memory_bytes",
            whole_mib_range(limits.min_memory_bytes, limits.max_memory_bytes),
        ),
        ("VmCreate", "disk_bytes", range(0, limits.max_disk_bytes)),
        ("VmCreate", "ssh_keys", at_most(limits.max_ssh_keys)),
        ("VmCreate", "features", at_most(limits.max_features)),
        ("VmCreate", "groups", at_most(limits.max_groups)),
        ("VmCreate", "security_groups", at_most(MAX_SECURITY_GROUPS)),
        ("VmCreate", USER_DATA_BASE64, user_data),
        ("VmCreate", "cdroms", cdroms),
        ("VmCreate", "nics", nics),
        ("VmCreate", "data_disks", data_disks),
        ("VmCreate", "disks", disks),
        ("VmUpdate", "name", name()),
        ("VmUpdate", "vcpus", range(1, limits.max_vcpus.into())),
        (
            "VmUpdate",
            "memory_bytes",
            whole_mib_range(limits.min_memory_bytes, limits.max_memory_bytes),
        ),
        (
            "VmUpdate",
            "disk_bytes",
            whole_mib_range(MIB, limits.max_disk_bytes),
        ),
        ("VmUpdate", "ssh_keys", at_most(limits.max_ssh_keys)),
        ("VmReboot", "timeout_s", range(1, MAX_STOP_TIMEOUT_S.into())),
        ("VmStop", "timeout_s", range(1, MAX_STOP_TIMEOUT_S.into())),
        ("VmMigrate", "to", name()),
        ("VmSecurityGroups", "groups", at_most(MAX_SECURITY_GROUPS)),
        ("VolumeCreate", "name", name()),
        ("VolumeCreate", "size_bytes", whole_mib_range(0, MAX_DISK_BYTES)),
        ("VolumeAttach", "vm", name()),
        (
            "VolumeResize",
            "size_bytes",
            whole_mib_range(MIN_VOLUME_BYTES, MAX_DISK_BYTES),
        ),
        ("GroupCreate", "name", name()),
        ("NetworkCreate", "name", name()),
        ("NetworkCreate", "subnet", subnet),
        ("SecurityGroupCreate", "name", name()),
        ("SecurityGroupCreate", "rules", at_most(MAX_RULES)),
        ("TrashRestore", "name", name()),
        ("OrphanAdopt", "name", name()),
        ("OrphanAdopt", "project", name()),
    ]
}

/// Takes the schema of a struct that has a `#[serde(flatten)]` field, and returns the struct's other fields.
/// utoipa describes such a struct as `allOf: [flattened fields, own fields]`.
fn own_properties(mut schema: Value) -> Value {
    schema["allOf"][1]["properties"].take()
}

fn constrain_parameter(parameter: &mut Value) {
    let pattern = match (parameter["in"].as_str(), parameter["name"].as_str()) {
        (Some("path"), Some("project" | "vm" | "volume" | "group" | "network" | "node")) => NAME_PATTERN,
        // Only the paths of images have a parameter called `name`.
        (Some("path"), Some("name")) => IMAGE_NAME_PATTERN,
        (Some("query"), Some("sha256")) => "^[0-9a-fA-F]{64}$",
        _ => return,
    };
    parameter["schema"]["pattern"] = pattern.into();
}

/// Corrects the schemas of a request body. `content` maps each media type to its description.
fn complete_body(content: &mut Value) {
    if let Some(upload) = content.get_mut("application/octet-stream") {
        upload["schema"] = json!({"type": "string", "format": "binary"});
    }
    // utoipa describes an optional body as `oneOf` the body and `null`. The body may be omitted, but it may
    // not be `null`, so only the other variant is kept. In a JSON pointer, `~1` stands for `/`.
    if let Some(schema) = content.pointer_mut("/application~1json/schema")
        && let Some(variants) = schema["oneOf"].as_array()
        && let Some(body) = variants.iter().find(|variant| variant["type"] != "null")
    {
        *schema = body.clone();
    }
}

/// Iterates over the members of a JSON object. Any other value has none.
fn entries(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}

fn merge(schema: &mut Value, mut keywords: Value) {
    for (keyword, value) in entries(&mut keywords) {
        schema[keyword] = value.take();
    }
}
