//! Formats figures for people.

/// Shows about three digits, because measurements do not repeat more exactly.
pub(super) fn number(value: f64) -> String {
    let decimals = usize::from(value < 99.95) + usize::from(value < 9.995);
    format!("{value:.decimals$}")
}

pub(crate) fn time(ms: f64) -> String {
    match ms < 999.5 {
        true => format!("{}ms", number(ms)),
        false => format!("{}s", number(ms / 1000.0)),
    }
}
