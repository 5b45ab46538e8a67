//! Generates a configuration in Terraform's JSON syntax, and random edits that a user might make to it.
//!
//! Throughout this file, `#` in a value is a placeholder for a number that grows with each use. For example,
//! `vm#` becomes a new name, and `#MiB` a size that is larger than any before.

use std::collections::BTreeMap;

use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

/// Resource bodies, keyed by Terraform address without the `hearth_` prefix. An address is `KIND.LABEL`, such
/// as `vm.n7`.
pub(super) type Resources = BTreeMap<String, Value>;

/// The size of a new volume.
const INITIAL_VOLUME_MIB: u32 = 4;

/// A configuration, and the seeded random generator that decides how it is edited.
pub(super) struct Editor {
    pub(super) resources: Resources,
    pub(super) rng: ChaCha8Rng,
    /// The number that replaced the last `#`.
    counter: u32,
}

/// An edit's description and the function that applies it.
pub(super) type Edit = (&'static str, fn(&mut Editor));

/// Edits that the plan must accept.
pub(super) const VALID_EDITS: &[Edit] = &[
    ("add a VM", Editor::add_vm),
    ("add a volume", Editor::add_volume),
    ("add a record", Editor::add_record),
    ("attach a volume elsewhere", Editor::attach_random_volume),
    ("swap a VM for a new one", |editor| {
        editor.remove_random("vm");
        editor.add_vm();
    }),
    ("swap a volume for a new one", |editor| {
        editor.remove_random("volume");
        editor.add_volume();
    }),
    ("swap a network for a new one", |editor| {
        editor.remove_random("network");
        editor.add_network();
    }),
    ("swap a group for a new one", |editor| {
        editor.remove_random("security_group");
        editor.add_security_group();
    }),
    ("swap a record for a new one", |editor| {
        editor.remove_random("dns_record");
        editor.add_record();
    }),
    ("detach a volume", |editor| {
        editor.remove_random("volume_attachment")
    }),
    ("rename a network", |editor| {
        editor.set_random("network", "name", "net#")
    }),
    ("rename a group", |editor| {
        editor.set_random("security_group", "name", "group#")
    }),
    ("rename a record", |editor| {
        editor.set_random("dns_record", "name", "record#")
    }),
    ("grow a volume", |editor| {
        editor.set_random("volume", "size", "#MiB")
    }),
    ("share a volume", |editor| {
        editor.set_random("volume", "class", "shared")
    }),
    ("widen a subnet", Editor::widen_subnet),
    ("rename a volume", |editor| {
        editor.set_random("volume", "name", "volume#")
    }),
    ("label a volume", |editor| {
        editor.random_resource("volume")["labels"] = json!({"tier": editor.with_next_number("t#")})
    }),
    ("swap a placement group for a new one", |editor| {
        editor.remove_random("placement_group");
        editor.add_placement_group();
    }),
    ("change a TTL", |editor| {
        editor.set_random("dns_record", "ttl", "#")
    }),
    ("change the rules", |editor| {
        editor.random_resource("security_group")["rules"] = editor.ingress_rules("tcp:#")
    }),
    ("swap names and IDs", Editor::swap_names_and_ids),
];

/// Gives a VM's configuration another value for one attribute.
pub(super) type AttributeEdit = (&'static str, fn(&mut Editor, &Value) -> Value);

/// An edit for each attribute of `hearth_vm`, but those in [`OTHER_VM_ATTRIBUTES`]. Each gets the VM's
/// configuration, and must be an update in place.
pub(super) const VM_EDITS: &[AttributeEdit] = &[
    ("address", |editor, vm| editor.address_for(vm)),
    ("boot_order", |_, _| json!(["disk"])),
    ("cdrom_drives", |_, _| json!(2)),
    ("chipset", |_, _| json!("q35")),
    ("cloud_init", |_, vm| toggled(&vm["cloud_init"])),
    ("cpu_model", |_, _| json!("qemu64")),
    ("data_disks", |editor, _| json!([editor.with_next_number("#MiB")])),
    ("description", |editor, _| {
        editor.with_next_number("note #").into()
    }),
    ("disk_bus", |_, _| json!("scsi")),
    (
        "disk_options",
        |editor, _| json!([{"max_iops": 1000 + editor.next_number()}]),
    ),
    ("disk_size", |editor, _| {
        editor.with_next_number("${512 + #}MiB").into()
    }),
    ("firmware", |_, _| json!("bios")),
    ("ha", |_, _| json!(false)),
    ("image", |_, vm| {
        json!(if vm["image"] == "tiny" {
            SECOND_IMAGE
        } else {
            "tiny"
        })
    }),
    (
        "labels",
        |editor, _| json!({"env": editor.with_next_number("e#")}),
    ),
    ("mac", |editor, _| {
        format!("02:00:00:bb:00:{:02x}", editor.next_number() % 256).into()
    }),
    ("machine_type", |_, _| json!("pc-q35-7.1")),
    // With room for hot-plug, Linux sets 64 MiB aside, and a guest of 128 MiB then cannot boot.
    ("max_memory", |_, _| json!("128MiB")),
    ("max_vcpus", |_, _| json!(2)),
    ("memory", |_, _| json!("192MiB")),
    ("name", |editor, _| editor.with_next_number("vm#").into()),
    ("network", |editor, _| editor.random_reference("network").into()),
    ("nic_boot_index", |_, _| json!(9)),
    ("nic_model", |_, _| json!("e1000")),
    ("nic_pci_address", |_, _| json!("05:00.0")),
    // The test gives its three nodes the labels `rack=1` to `rack=3`.
    (
        "node_selector",
        |editor, _| json!({"rack": editor.rng.random_range(1..=3)}),
    ),
    ("os", |_, _| json!("other")),
    ("placement_groups", |editor, _| {
        json!([editor.random_reference("placement_group")])
    }),
    ("reboot_after_update", |_, vm| toggled(&vm["reboot_after_update"])),
    ("restart_policy", |_, _| json!("always")),
    ("running", |_, vm| toggled(&vm["running"])),
    ("security_groups", |editor, _| {
        json!([editor.random_reference("security_group")])
    }),
    ("shutdown_timeout", |_, _| json!(90)),
    ("ssh_keys", |editor, _| json!([editor.with_next_number(SSH_KEY)])),
    ("start_delay", |_, _| json!(1)),
    ("start_order", |editor, _| editor.next_number().into()),
    ("user_data", |editor, _| {
        editor.with_next_number("hostname: h#").into()
    }),
    ("vcpus", |_, _| json!(2)),
    ("volume_buses", |_, _| json!(["virtio"])),
    ("volume_class", |_, _| json!("shared")),
    ("wait_for", |_, _| json!(test_env::size("boot", "guest"))),
];

/// The attributes of `hearth_vm` that have no random edit, with the reason.
pub(super) const OTHER_VM_ATTRIBUTES: &[(&str, &str)] = &[
    (
        "id project hypervisor container kernel ttl",
        "a change replaces the VM",
    ),
    (
        "boot_volume clone clone_snapshot name_prefix user_data_base64",
        "it excludes an attribute that the VMs have",
    ),
    (
        "cdroms devices huge_pages pinned_cpus pool secure_boot tpm",
        "it needs something that the test's nodes lack",
    ),
    ("deletion_protection", "it would refuse later edits"),
    ("timeouts", "it is not sent"),
];

/// The name of a copy of the image `tiny`.
pub(super) const SECOND_IMAGE: &str = "second";
const SSH_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl key#";

/// Without `--full`, guests have no operating system.
fn wait_target() -> &'static str {
    test_env::size("running", "guest")
}

fn toggled(flag: &Value) -> Value {
    json!(*flag != true)
}

/// Edits that the cluster rejects.
pub(super) const INVALID_EDITS: &[Edit] = &[
    ("mistype an image", |editor| {
        editor.set_random("vm", "image", "tinyy")
    }),
    ("mistype a network", |editor| {
        editor.set_random("vm", "network", "nowhere")
    }),
    ("mistype a group", |editor| {
        editor.random_resource("vm")["security_groups"] = json!(["nobody"])
    }),
    ("pin a VM to no node", |editor| {
        editor.random_resource("vm")["node_selector"] = json!({"rack": "9"})
    }),
    ("take a foreign address", |editor| {
        editor.set_random("vm", "address", "192.0.2.1")
    }),
    ("shrink a root disk", |editor| {
        editor.set_random("vm", "disk_size", "1MiB")
    }),
    ("shrink a volume", |editor| {
        editor.set_random("volume", "size", "1MiB")
    }),
    ("give a volume a bad name", |editor| {
        editor.set_random("volume", "name", "My data")
    }),
    ("copy a missing volume", |editor| {
        editor.set_random("volume", "source", "nothing")
    }),
    ("make a subnet too small", |editor| {
        editor.set_random("network", "subnet", "10.60.0.0/31")
    }),
    ("mistype a port", |editor| {
        editor.random_resource("security_group")["rules"] = editor.ingress_rules("tcp:70000")
    }),
    ("give a record the wrong type", |editor| {
        editor.set_random("dns_record", "type", "MX")
    }),
    ("use a VM's name twice", |editor| {
        let copy = editor.random_resource("vm").clone();
        editor.resources.insert("vm.copy".into(), copy);
    }),
];

impl Editor {
    /// Starts with one DNS zone, and two each of networks, security and placement groups, VMs, volumes and DNS records.
    pub(super) fn new(seed: u64) -> Self {
        let resources = [("dns_zone.shop".to_owned(), json!({"name": "shop.example"}))].into();
        let mut editor = Self {
            resources,
            rng: ChaCha8Rng::seed_from_u64(seed),
            // Start here, so that `#MiB` always grows a volume.
            counter: INITIAL_VOLUME_MIB,
        };
        for _ in 0..2 {
            for add in [
                Self::add_network,
                Self::add_security_group,
                Self::add_placement_group,
                Self::add_vm,
                Self::add_volume,
                Self::add_record,
            ] {
                add(&mut editor);
            }
        }
        editor
    }

    pub(super) fn configuration(&self) -> String {
        let providers = json!({"hearth": {"source": "hearth.internal/hearth/hearth"}});
        let mut configuration = json!({"terraform": {"required_providers": providers}});
        for (address, resource) in &self.resources {
            let (kind, label) = address.split_once('.').unwrap_or_default();
            configuration["resource"][format!("hearth_{kind}")][label] = resource.clone();
        }
        configuration.to_string()
    }

    /// Replaces `#` in `text` with the next counter value.
    fn with_next_number(&mut self, text: &str) -> String {
        text.replace('#', &self.next_number().to_string())
    }

    fn next_number(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    /// Returns the Terraform address of a random resource of this kind. If there is none, returns an address
    /// that matches nothing.
    fn random_address(&mut self, kind: &str) -> String {
        let candidates = self
            .resources
            .keys()
            .filter(|address| address.split('.').next() == Some(kind));
        candidates
            .choose(&mut self.rng)
            .cloned()
            .unwrap_or_else(|| format!("{kind}.none"))
    }

    /// Returns the body of a random resource of this kind. If there is none, adds an empty one.
    fn random_resource(&mut self, kind: &str) -> &mut Value {
        let address = self.random_address(kind);
        self.resources.entry(address).or_default()
    }

    /// Sets `attribute` of a random resource of this kind.
    fn set_random(&mut self, kind: &str, attribute: &str, text: &str) {
        self.random_resource(kind)[attribute] = self.with_next_number(text).into();
    }

    /// Returns an expression that refers to a resource by its ID or its name, chosen at random.
    fn reference_to(&mut self, address: &str) -> String {
        let refers_by_id: bool = self.rng.random();
        let attribute = if refers_by_id { "id" } else { "name" };
        format!("${{hearth_{address}.{attribute}}}")
    }

    fn random_reference(&mut self, kind: &str) -> String {
        let address = self.random_address(kind);
        self.reference_to(&address)
    }

    fn ingress_rules(&mut self, traffic: &str) -> Value {
        json!([{"direction": "ingress", "traffic": self.with_next_number(traffic), "peer": "outside"}])
    }

    /// Adds a resource with a new name, such as `n7`, which is also its Terraform label.
    fn add(&mut self, kind: &str, mut resource: Value) {
        let name = self.with_next_number("n#");
        resource["name"] = name.as_str().into();
        self.resources.insert(format!("{kind}.{name}"), resource);
    }

    fn add_network(&mut self) {
        let subnet = self.with_next_number("10.${100 + # % 100}.0.0/24");
        self.add("network", json!({"subnet": subnet}));
    }

    fn add_placement_group(&mut self) {
        self.add("placement_group", json!({"policy": "anti-affinity"}));
    }

    fn add_security_group(&mut self) {
        let rules = self.ingress_rules("#/udp");
        self.add("security_group", json!({"rules": rules}));
    }

    /// Adds a VM. It is running, except that without `--full` only one VM of the configuration is.
    fn add_vm(&mut self) {
        let has_running_vm = self.resources.values().any(|other| other["running"] == true);
        let running = test_env::is_full() || !has_running_vm;
        let network = self.random_reference("network");
        let security_group = self.random_reference("security_group");
        let vm = json!({
                    "image": "tiny",
                    "memory": "128MiB",
                    "disk_size": "512MiB",
                    "running": running,
                    "wait_for": wait_target(),
                    "network": network,
                    "security_groups": [security_group],
        });
        self.add("vm", vm);
    }

    fn add_volume(&mut self) {
        self.add("volume", json!({"size": format!("{INITIAL_VOLUME_MIB}MiB")}));
    }

    /// Adds an A record that refers to a VM, copies a VM's address, or has a fixed address.
    fn add_record(&mut self) {
        let mut record = json!({"zone": "${hearth_dns_zone.shop.id}", "type": "A"});
        match self.rng.random_range(0..3) {
            0 => record["vm"] = self.random_reference("vm").into(),
            1 => {
                let vm = self.random_address("vm");
                record["values"] = json!([format!("${{hearth_{vm}.address}}")]);
            }
            _ => record["values"] = json!(["192.0.2.1"]),
        }
        self.add("dns_record", record);
    }

    fn attach_random_volume(&mut self) {
        let volume = self.random_address("volume");
        self.attach_volume(&volume);
    }

    /// Attaches the volume with this Terraform address to a random VM.
    pub(super) fn attach_volume(&mut self, volume: &str) {
        // A guest without an operating system releases no disk.
        let attachment = json!({
            "volume": self.reference_to(volume),
            "vm": self.random_reference("vm"),
            "stop_before_detach": !test_env::is_full(),
        });
        // The attachment has its volume's label, so it replaces any earlier attachment of that volume.
        let attachment_address = volume.replace("volume.", "volume_attachment.");
        self.resources.insert(attachment_address, attachment);
    }

    /// Removes a random resource of this kind, and the references to it.
    fn remove_random(&mut self, kind: &str) {
        let removed = self.random_address(kind);
        let refers_to_removed = |value: &Value| value.to_string().contains(&format!("hearth_{removed}."));

        // Remove the resource itself, and the volume attachments that depend on it.
        self.resources.retain(|address, resource| {
            let is_orphaned_attachment = address.contains("attachment") && refers_to_removed(resource);
            *address != removed && !is_orphaned_attachment
        });

        // Other resources only lose the attribute that holds the reference.
        for resource in self.resources.values_mut().filter_map(Value::as_object_mut) {
            resource.retain(|_, value| !refers_to_removed(value));
            // A DNS record that has lost its VM needs a fixed address instead.
            let is_dns_record = resource.contains_key("zone");
            if is_dns_record && !resource.contains_key("vm") {
                resource.entry("values").or_insert(json!(["192.0.2.1"]));
            }
        }
    }

    /// Doubles a subnet, up to the largest that a network may have.
    fn widen_subnet(&mut self) {
        let network = self.random_resource("network");
        let subnet = network["subnet"]
            .as_str()
            .and_then(|subnet| subnet.split_once('/'));
        let (address, length) = subnet.unwrap_or_default();
        let length = length.parse::<u8>().unwrap_or_default().saturating_sub(1).max(16);
        network["subnet"] = format!("{address}/{length}").into();
    }

    /// Returns an unused address in the VM's network, or `null` for a VM in the shared network.
    fn address_for(&mut self, vm: &Value) -> Value {
        let Some(network) = referenced_network(vm) else {
            return Value::Null;
        };
        let host = 20 + self.next_number() % 200;
        format!("${{cidrhost(hearth_{network}.subnet, {host})}}").into()
    }

    /// Applies one of [`VM_EDITS`] to a random VM.
    pub(super) fn edit_vm(&mut self, edit: &AttributeEdit) {
        let (attribute, new_value) = edit;
        let address = self.random_address("vm");
        let mut vm = self.resources[&address].clone();
        vm[attribute] = new_value(self, &vm);
        if *attribute == "network" {
            vm["address"] = Value::Null;
        }
        self.resources.insert(address, vm);
    }

    /// Turns every reference by ID into a reference by name, and vice versa.
    fn swap_names_and_ids(&mut self) {
        for resource in self.resources.values_mut() {
            // Park the IDs under a temporary name, so that the second replacement does not undo the first.
            let swapped = resource
                .to_string()
                .replace(".id}", ".was_id}")
                .replace(".name}", ".id}")
                .replace(".was_id}", ".name}");
            *resource = serde_json::from_str(&swapped).unwrap_or_default();
        }
    }
}

/// Returns the address of the network that `resource` refers to: `network.n5` for `${hearth_network.n5.id}`.
fn referenced_network(resource: &Value) -> Option<&str> {
    let expression = resource["network"].as_str()?.strip_prefix("${hearth_")?;
    let (address, _attribute) = expression.rsplit_once('.')?;
    Some(address)
}
