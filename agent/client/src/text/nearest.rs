//! Suggests corrections for mistyped words.

/// Returns the known word that is closest to `word`, or `None` if no word is close.
///
/// Case, hyphens and underscores are ignored. Words are close if at most one letter in four is
/// missing, added, wrong or transposed, or if one word extends the other (`token` and
/// `token_file`).
pub fn nearest<'a>(
    word: &str,
    known: impl IntoIterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    let plain = plain(word);
    let bound = (plain.chars().count() / 4).max(1);
    let close = known
        .clone()
        .into_iter()
        .map(|candidate| (strsim::osa_distance(&plain, &self::plain(candidate)), candidate))
        .filter(|(distance, candidate)| *distance <= bound && *distance < candidate.len())
        .min_by_key(|(distance, _)| *distance);
    let goes_on = |long: &str, short: &str| {
        long.strip_prefix(short).is_some_and(|rest| rest.starts_with(['_', '-']))
    };
    let lower = word.to_lowercase();
    let related = |candidate: &&'a str| goes_on(&lower, candidate) || goes_on(candidate, &lower);
    close.map(|(_, candidate)| candidate).or_else(|| known.into_iter().find(related))
}

/// Returns the known word with the smallest edit distance, however large that is.
pub fn closest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known.into_iter().min_by_key(|candidate| strsim::osa_distance(word, candidate))
}

fn plain(word: &str) -> String {
    word.chars().filter(|letter| !"-_ ".contains(*letter)).flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_word_matches_the_closest_known_word() {
        let known = ["port", "vxlan_port", "token_file", "log_format", "log", "name", "subnet"];
        let rows = [
            ("prot", Some("port")),
            ("Port", Some("port")),
            ("vxlan-prt", Some("vxlan_port")),
            ("vxlanport", Some("vxlan_port")),
            ("token", Some("token_file")),
            ("log_level", Some("log")),
            ("subent", Some("subnet")),
            ("subnets", Some("subnet")),
            ("colour", None),
            ("x", None),
            ("", None),
        ];
        for (word, meant) in rows {
            assert_eq!(nearest(word, known), meant, "{word}");
        }
    }
}
