//! Replays every input of the fuzz corpora.

use std::fs;
use std::path::{Path, PathBuf};

use weft_tests::fuzz::TARGETS;

fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(target)
}

/// The files of a target's corpus, sorted by name.
fn inputs(target: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(corpus(target)).unwrap_or_else(|e| panic!("`{target}`: {e}"));
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

#[test]
fn no_corpus_input_causes_a_panic() {
    let mut harmful = Vec::new();
    for (name, target) in TARGETS {
        let inputs = inputs(name);
        assert!(!inputs.is_empty(), "`{name}` has no corpus");
        for path in inputs {
            let input = fs::read(&path).expect("an input");
            if std::panic::catch_unwind(|| target(&input)).is_err() {
                harmful.push(path);
            }
        }
    }
    assert_eq!(harmful, Vec::<PathBuf>::new());
}

#[test]
fn fuzz_targets_programs_and_corpora_match() {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/fuzz_targets");
    let names = |directory: &Path| -> Vec<String> {
        let entries = fs::read_dir(directory).expect("a directory").flatten();
        let stem = |path: PathBuf| path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
        let mut names: Vec<String> = entries.filter_map(|entry| stem(entry.path())).collect();
        names.sort();
        names
    };
    let targets = TARGETS.map(|(name, _)| name);
    assert_eq!(names(&programs), targets);
    assert_eq!(names(&corpus("")), targets);
}

mod tier_ci {
    use super::*;

    #[test]
    fn mutated_selectors_and_policy_files_are_parsed_or_refused() {
        use rand::{RngExt, SeedableRng};

        let (_, target) = TARGETS.into_iter().find(|(name, _)| *name == "policy").unwrap();
        let corpus: Vec<_> = inputs("policy").iter().map(|path| fs::read(path).unwrap()).collect();
        let alphabet = [corpus.concat(), b"\t\r\0\"'\\&*!|>%#?~-=(),\xc2\xa0".to_vec()].concat();
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(0);
        for original in corpus.iter().cycle().take(40_000) {
            let mut input = original.clone();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..=input.len());
                let end = input.len().min(at + random.random_range(0..3));
                let from = random.random_range(0..alphabet.len());
                let new = alphabet[from..].iter().take(random.random_range(0..4));
                input.splice(at..end, new.copied());
            }
            let outcome = std::panic::catch_unwind(|| target(&input));
            assert!(outcome.is_ok(), "{:?}", String::from_utf8_lossy(&input));
        }
    }
}

mod tier_long {
    #[test]
    fn random_invitation_exchanges_agree_with_the_model() {
        use rand::{RngExt, SeedableRng};

        for seed in 0..200 {
            let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
            let input: Vec<u8> = (0..40).map(|_| random.random()).collect();
            let outcome = std::panic::catch_unwind(|| weft_tests::fuzz::invitation(&input));
            assert!(outcome.is_ok(), "seed {seed}");
        }
    }
}
