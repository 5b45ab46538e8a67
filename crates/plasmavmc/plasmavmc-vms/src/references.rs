//! Finds the names of VMs, volumes, images and snapshots that a request names by ID.
//!
//! Records are stored under their project and ID, so a lookup is one read, and cannot reach another project.

use futures::future::BoxFuture;
use hearth_api::references::{Kind, Reference, Resolver, parse_id};
use hearth_service::error::ApiError;
use hearth_types::{ImageId, Name, ProjectId, VmId, VolumeId};
use plasmavmc_store::records::{ImageRecord, VmRecord};
use plasmavmc_store::{Store, StoreError, keys};
use uuid::Uuid;

pub(crate) const VM: Kind = Kind {
    name: "vm",
    collection: Some("vms"),
    fields: &["vm", "vms", "clone"],
};
pub(crate) const VOLUME: Kind = Kind {
    name: "volume",
    collection: Some("volumes"),
    // The parameter `volume` of a backup is not among these. Its handler takes the ID, and the volume may have
    // had another name when the backup was made.
    fields: &["boot_volume", "exclude_volumes", "mounts.volume", "source"],
};
pub(crate) const IMAGE: Kind = Kind {
    name: "image",
    collection: Some("images"),
    fields: &["image", "cdroms", "kernel"],
};
pub(crate) const SNAPSHOT: Kind = Kind {
    name: "snapshot",
    collection: Some("snapshots"),
    fields: &["snapshot", "clone_snapshot"],
};

pub const KINDS: &[Kind] = &[VM, VOLUME, IMAGE, SNAPSHOT];

pub struct StoreResolver(pub Store);

impl Resolver for StoreResolver {
    fn name_of<'a>(
        &'a self,
        reference: &'a Reference<'a>,
    ) -> BoxFuture<'a, Result<Option<String>, ApiError>> {
        Box::pin(async move {
            let Some(id) = parse_id(reference.text) else {
                return Ok(None);
            };
            // An ID that begins with a letter is a valid name too.
            let as_name = reference.text.parse::<Name>().ok();
            let as_name = as_name.as_ref();
            let name = match (reference.kind, reference.project.map(|project| project.id)) {
                (IMAGE, project) => self.image(project, id, as_name).await?,
                (VM, Some(project)) => self.vm(project, id, as_name).await?,
                (VOLUME, Some(project)) => self.volume(project, id, as_name).await?,
                (SNAPSHOT, Some(project)) => self.snapshot(project, reference, id).await?,
                _ => None,
            };
            Ok(name)
        })
    }
}

type Found = Result<Option<String>, StoreError>;

impl StoreResolver {
    async fn vm(&self, project: ProjectId, id: Uuid, as_name: Option<&Name>) -> Found {
        if let Some(name) = as_name
            && self.0.vm_by_name(project, name).await?.is_some()
        {
            return Ok(None);
        }
        let key = keys::vm(project, VmId::from_uuid(id));
        let vm = self.0.get::<VmRecord>(&key).await?;
        Ok(vm.map(|vm| vm.value.name.to_string()))
    }

    async fn volume(&self, project: ProjectId, id: Uuid, as_name: Option<&Name>) -> Found {
        if let Some(name) = as_name
            && self.0.volume_by_name(project, name).await?.is_some()
        {
            return Ok(None);
        }
        let volume = self.0.volume(project, VolumeId::from_uuid(id)).await?;
        Ok(volume.map(|volume| volume.value.name.to_string()))
    }

    /// Finds an image of the project, or a public one.
    async fn image(&self, project: Option<ProjectId>, id: Uuid, as_name: Option<&Name>) -> Found {
        let mut found = None;
        for owner in project.map(Some).into_iter().chain([None]) {
            if let Some(name) = as_name
                && self.0.image_by_name(owner, name).await?.is_some()
            {
                return Ok(None);
            }
            let key = keys::image(owner, ImageId::from_uuid(id));
            found = found.or(self.0.get::<ImageRecord>(&key).await?);
        }
        Ok(found.map(|image| match image.value.dotted_name {
            Some(dotted) => dotted.as_str().to_owned(),
            None => image.value.name.to_string(),
        }))
    }

    /// Finds a snapshot of the VM that the request has named.
    async fn snapshot(&self, project: ProjectId, reference: &Reference<'_>, id: Uuid) -> Found {
        let Some(vm_name) = reference.parent(VM).and_then(|name| name.parse::<Name>().ok()) else {
            return Ok(None);
        };
        let Some(vm) = self.0.vm_by_name(project, &vm_name).await? else {
            return Ok(None);
        };
        let snapshots = &vm.record.value.snapshots.entries;
        if snapshots
            .iter()
            .any(|snapshot| snapshot.name.as_str() == reference.text)
        {
            return Ok(None);
        }
        let snapshot = snapshots.iter().find(|snapshot| snapshot.id == id);
        Ok(snapshot.map(|snapshot| snapshot.name.to_string()))
    }
}
