//! The pages that users open in a browser, and the handlers of their forms.

mod account;
mod account_page;
mod authorize;
pub(super) mod console;
mod device;
mod factor;
mod federation;
mod form_post;
mod links;
pub(super) mod passkeys;
mod prompts;
mod registration;
mod request;
pub(super) mod session_check;
mod sign_in;
mod sign_out;

use iam_app::Aegis;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(authorize::authorize, authorize::authorize_form))
        .routes(routes!(sign_out::logout, sign_out::logout_form))
        .routes(routes!(sign_in::sign_in))
        .routes(routes!(sign_in::second_factor))
        .routes(routes!(passkeys::by_passkey))
        .routes(routes!(account::show, account::change))
        .routes(routes!(factor::enrol_second_factor))
        .merge(links::endpoints())
        .merge(registration::endpoints())
        .routes(routes!(authorize::consent))
        .routes(routes!(sign_out::sign_out))
        .routes(routes!(device::show, device::decide))
        .routes(routes!(federation::depart))
        .routes(routes!(federation::arrive))
}
