//! The `--selector` option of commands that act on several resources.

use clap::Args;
use hearth_types::LabelSelector;

pub(super) const SELECTOR_HELP: &str = "Select by label: KEY=VALUE, KEY!=VALUE, KEY, !KEY or 'KEY in (A,B)'; several, separated by commas, must all match";

#[derive(Args)]
pub(crate) struct Selector {
    #[arg(short = 'l', long, alias = "label", help = SELECTOR_HELP)]
    selector: Vec<LabelSelector>,
}

impl Selector {
    pub(crate) fn combined(&self) -> LabelSelector {
        combine(&self.selector)
    }
}

/// Joins the values of a repeated option into one selector.
pub(super) fn combine<'a>(selectors: impl IntoIterator<Item = &'a LabelSelector>) -> LabelSelector {
    let requirements = selectors.into_iter().flat_map(LabelSelector::requirements);
    requirements.cloned().collect()
}
