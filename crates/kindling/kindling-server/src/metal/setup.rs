//! Bare-metal installations with a *layout*: extra disks, RAID, bonds, a VLAN or a static address.
//!
//! An installer that can apply a layout registers here, and also reports its disk IDs and network interfaces.

use axum::extract::State;
use hearth_api::routes;
use hearth_api::{Json, Path};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use kindling_client::metal::{
    Action, BasicRegistration, Devices, HardwareInventory, Instruction, Mac, MetalSetup, Registration,
};
use utoipa_axum::router::OpenApiRouter;

use super::http::MachinePath;
use super::{MAX_DISKS, MAX_INVENTORY_BYTES, machine_not_found, sanitize_field};
use crate::app::{App, invalid};

pub(super) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(register_installer))
        .routes(routes!(show_metal_setup))
}

/// Register installer
///
/// Like `hello`, for an installer that can apply a disk and network layout.
#[utoipa::path(post, path = "/v1/installer/register", tag = "installing", request_body = Registration,
    responses((status = 200, body = Action), (status = 412, description = "Network boot is not enabled on this node")))]
async fn register_installer(
    State(app): State<App>,
    Json(registration): Json<Registration>,
) -> Result<Json<Action>, ApiError> {
    let devices = sanitize_devices(registration.devices, &registration.facts)?;
    let basic = BasicRegistration {
        machine: registration.claim.machine,
        secret: registration.claim.secret,
        facts: registration.facts,
    };
    app.register(&basic, Some(&devices)).await.map(Json)
}

/// Get devices and layout
///
/// Returns the network interfaces and disk identifiers of a machine, and the layout that it was approved with.
#[utoipa::path(get, path = "/v1/metal/{machine}/setup", tag = "metal", params(MachinePath),
    responses((status = 200, body = MetalSetup), (status = 404, description = "No such machine")))]
async fn show_metal_setup(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<MachinePath>,
) -> Result<Json<MetalSetup>, ApiError> {
    app.metal_setup(&ctx, &path.machine).await.map(Json)
}

/// Sanitizes the device names for display on terminals, because registration is unauthenticated. The devices
/// count toward the size limit of the inventory.
fn sanitize_devices(mut devices: Devices, facts: &HardwareInventory) -> Result<Devices, ApiError> {
    if devices.disks.len() > MAX_DISKS {
        return Err(invalid(format!("a machine has at most {MAX_DISKS} disks")));
    }
    if crate::store::encode_json(&(facts, &devices))?.len() > MAX_INVENTORY_BYTES {
        return Err(invalid("the hardware inventory is larger than 16 KiB"));
    }
    for disk in &mut devices.disks {
        disk.name = sanitize_field(&disk.name);
        for id in [&mut disk.wwid, &mut disk.path].into_iter().flatten() {
            *id = sanitize_field(id);
        }
    }
    for interface in &mut devices.interfaces {
        interface.name = sanitize_field(&interface.name);
    }
    Ok(devices)
}

impl App {
    /// Registers an installer that does not support layouts. If the approval has a layout, this fails,
    /// because the installer would silently ignore it.
    pub(crate) async fn hello(&self, registration: &BasicRegistration) -> Result<Instruction, ApiError> {
        let devices = None;
        let action = self.register(registration, devices).await?;
        action.without_layout().ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "this machine has a disk or network layout, which its installer cannot apply",
            )
            .hint("publish the current installer with `./hearth metal image`, and boot the machine again")
        })
    }

    async fn metal_setup(&self, ctx: &OpContext, machine: &Mac) -> Result<MetalSetup, ApiError> {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
        let stored = self.store.metal(machine).await?;
        Ok(stored.ok_or_else(|| machine_not_found(machine))?.value.setup())
    }
}
