//! The manual's terms for the checks, hops and counters whose IDs use other words. Text
//! output uses these terms, and JSON keeps the IDs.

/// Returns the name to print for the ID of a doctor check or of a trace's hop.
pub fn display_name(id: &str) -> &str {
    match id {
        "shortcut" => "fast path",
        "lookups" => "dns",
        "way in" => "ingress",
        "way out" => "egress",
        _ => id,
    }
}

/// Returns the name to print for a counter of `weft status`.
pub fn counter_name(id: &str) -> String {
    id.strip_prefix("shortcut_").map_or_else(|| id.to_owned(), |rest| format!("fast_path_{rest}"))
}
