//! HTTP routes for IP pools, floating IPs and load balancers.

mod floating_ips;
mod load_balancers;
mod pools;

use hearth_api::routes;
use plasmavmc_backups::Backups;
use utoipa_axum::router::OpenApiRouter;

pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(pools::create, pools::list))
        .routes(routes!(pools::get, pools::update, pools::delete))
        .routes(routes!(pools::release))
        .routes(routes!(pools::list_offered))
        .routes(routes!(pools::get_quota, pools::set_quota))
        .routes(routes!(floating_ips::create, floating_ips::list))
        .routes(routes!(
            floating_ips::get,
            floating_ips::update,
            floating_ips::delete
        ))
        .routes(routes!(floating_ips::attach))
        .routes(routes!(floating_ips::detach))
        .routes(routes!(floating_ips::create_forward, floating_ips::list_forwards))
        .routes(routes!(floating_ips::delete_forward))
        .routes(routes!(load_balancers::create, load_balancers::list))
        .routes(routes!(
            load_balancers::get,
            load_balancers::update,
            load_balancers::delete
        ))
}
