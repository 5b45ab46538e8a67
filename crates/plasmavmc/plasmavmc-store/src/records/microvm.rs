//! The kernel and the container of a VM without firmware.

use plasmavmc_client::container::{self, Container};
use plasmavmc_core::Hypervisor;
use serde::{Deserialize, Serialize};

use super::image::ImageReference;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MicroVm {
    /// `None`: the VM boots its node's kernel, or has firmware.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<ImageReference>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Box<ContainerRecord>>,
}

/// A container. Its VM has no image of its own: the root disk begins empty, and holds the changes to this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRecord {
    pub image: ImageReference,
    /// The request, completed from the image. `command` includes the entry point. A mount has its volume's ID.
    /// It keeps that when the volume leaves the VM, which then cannot start.
    pub settings: Container,
}

impl MicroVm {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn container_image(&self) -> Option<&ImageReference> {
        self.container.as_ref().map(|container| &container.image)
    }

    pub fn images(&self) -> impl Iterator<Item = &ImageReference> {
        self.kernel.iter().chain(self.container_image())
    }

    /// Returns the feature that a node needs to boot the VM, if any.
    pub fn required_feature(&self, hypervisor: &Hypervisor) -> Option<String> {
        let name = hypervisor.as_str();
        match (&self.container, &self.kernel) {
            (Some(_), _) => Some(container::FEATURE.to_owned()),
            (None, Some(_)) => Some(container::KERNEL_FEATURE.to_owned()),
            (None, None) => {
                matches!(name, "microvm" | "firecracker").then(|| container::node_kernel_feature(name))
            }
        }
    }
}
