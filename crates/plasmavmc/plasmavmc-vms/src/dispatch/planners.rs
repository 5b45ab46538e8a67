//! Selects the planner for each kind of change.

use hearth_service::error::ApiError;

use crate::adopt::overwrite::plan_overwrite;
use crate::change::{Change, Context, PlannedChange, Subject};
use crate::vm::{cdrom, clone, migrate, nic, power, rebuild, replication, snapshot, update};
use crate::volume::{actions, create, disk_move};

impl Change {
    #[hearth_service::boxed]
    pub(crate) async fn plan(&self, cx: &Context<'_>, subject: &Subject) -> Result<PlannedChange, ApiError> {
        match self {
            Self::Power(action) => power::plan(cx, subject.vm()?, action).await,
            Self::Update(request) => update::plan(cx, subject.vm()?, request).await,
            Self::Rebuild(request) => rebuild::plan(cx, subject, request).await,
            Self::Cdrom { drive, image } => cdrom::plan(cx, subject.vm()?, *drive, image.as_deref()).await,
            Self::Nic(change) => nic::plan(cx, subject.vm()?, change).await,
            Self::Migrate(request) => migrate::plan(cx, subject.vm()?, request).await,
            Self::CreateSnapshot(request) => snapshot::plan_create(cx, subject.vm()?, request).await,
            Self::DeleteSnapshot(name) => snapshot::plan_delete(cx, subject.vm()?, name).await,
            Self::Rollback(name) => snapshot::plan_rollback(cx, subject.vm()?, name).await,
            Self::Clone(request) => clone::plan(cx, subject.vm()?, request).await,
            Self::Volume(action) => actions::plan(cx, subject, action).await,
            Self::MoveVolume(to) => disk_move::plan_volume(cx, subject, to).await,
            Self::MoveRoot(to) => disk_move::plan_root(cx, subject.vm()?, to).await,
            Self::Replication(action) => replication::plan(cx, subject.vm()?, action).await,
            Self::CreateVolume(request) => create::plan(cx, subject, request).await,
            Self::Overwrite { item, ids, .. } => plan_overwrite(cx, item, *ids).await,
        }
    }
}
