//! Finds the PCI address at which the guest of a libvirt domain sees a device.
//!
//! The `bus` of libvirt's `<address>` is the index of a controller. The guest's bus numbers come from the firmware,
//! which walks the tree of controllers depth first, in the order of their addresses.

use plasmavmc_core::pci::PciAddress;
use roxmltree::Node;

use super::xml::{attribute, child};

/// The index of the root bus.
const ROOT: u8 = 0;

/// An `<address type='pci'>`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Address {
    controller: u8,
    slot: u8,
    function: u8,
}

struct Controller<'a> {
    index: u8,
    model: &'a str,
    address: Option<Address>,
}

/// Parses a number as libvirt does: hexadecimal after `0x`, octal after `0`, and otherwise decimal.
fn parse_number(text: &str) -> Result<u8, String> {
    let parsed = match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        Some(digits) => u8::from_str_radix(digits, 16),
        None if text.starts_with('0') => u8::from_str_radix(text, 8),
        None => text.parse(),
    };
    parsed.map_err(|_| format!("`{text:.40}` is not a part of a PCI address"))
}

/// Returns `None` if the device has no PCI address, or leaves it to libvirt.
fn parse_address(device: Node<'_, '_>) -> Result<Option<Address>, String> {
    let is_assigned = |node: &Node<'_, '_>| {
        let has_place = attribute(*node, "bus").or(attribute(*node, "slot")).is_some();
        attribute(*node, "type") == Some("pci") && has_place
    };
    let Some(node) = child(device, "address").filter(is_assigned) else {
        return Ok(None);
    };
    let part = |name| parse_number(attribute(node, name).unwrap_or("0"));
    Ok(Some(Address {
        controller: part("bus")?,
        slot: part("slot")?,
        function: part("function")?,
    }))
}

/// Returns the PCI controllers other than the root bus, in the order of their addresses.
fn parse_controllers<'a>(devices: Node<'a, '_>) -> Result<Vec<Controller<'a>>, String> {
    let mut controllers = Vec::new();
    for node in devices.children() {
        if !node.has_tag_name("controller") || attribute(node, "type") != Some("pci") {
            continue;
        }
        let index = attribute(node, "index").and_then(|index| index.parse().ok());
        if let Some(index) = index.filter(|index| *index != ROOT) {
            controllers.push(Controller {
                index,
                model: attribute(node, "model").unwrap_or_default(),
                address: parse_address(node)?,
            });
        }
    }
    controllers.sort_by_key(|controller| controller.address);
    Ok(controllers)
}

/// Appends the indexes of the controllers below `parent` to `order`, as the firmware finds them.
fn walk(controllers: &[Controller<'_>], parent: u8, order: &mut Vec<u8>) {
    for controller in controllers {
        let is_child = controller
            .address
            .is_some_and(|address| address.controller == parent);
        // An index that is defined twice could form a cycle.
        if is_child && !order.contains(&controller.index) {
            order.push(controller.index);
            walk(controllers, controller.index, order);
        }
    }
}

/// Returns the address of `device`, a child of `devices`. Returns `None` if the device has none yet, or if Hearth's
/// buses would give its interface another name at that address.
pub(super) fn guest_address(
    devices: Node<'_, '_>,
    device: Node<'_, '_>,
) -> Result<Option<PciAddress>, String> {
    let Some(address) = parse_address(device)?.filter(|address| address.function == 0) else {
        return Ok(None);
    };
    let controllers = parse_controllers(devices)?;
    let find = |index| controllers.iter().find(|controller| controller.index == index);
    let controller = find(address.controller);
    let parent = controller.and_then(|controller| find(controller.address?.controller));
    let has_same_kind_of_bus = match controller.map(|controller| controller.model) {
        None => address.controller == ROOT || address.slot == 0,
        Some("pcie-root-port") => parent.is_none(),
        Some("pci-bridge") => parent.is_some_and(|parent| parent.model == "dmi-to-pci-bridge"),
        Some(_) => false,
    };
    let mut order = vec![ROOT];
    walk(&controllers, ROOT, &mut order);
    // libvirt gives the controllers that have no address yet their addresses in the order of their indexes.
    let position = order.iter().position(|index| *index == address.controller);
    let bus = position.and_then(|position| u8::try_from(position).ok());
    Ok(has_same_kind_of_bus.then_some(PciAddress {
        bus: bus.unwrap_or(address.controller),
        slot: address.slot,
    }))
}
