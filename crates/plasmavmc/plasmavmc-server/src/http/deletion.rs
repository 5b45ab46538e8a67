//! The query of a deletion that can wait until the resource is unused.

#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct WhenUnusedQuery {
    /// If it is in use, delete it once it no longer is, instead of failing. Creating it again cancels that.
    #[serde(default)]
    pub(super) when_unused: bool,
}
