//! Reads the output of `iptables-save`. `nft` shows neither legacy tables nor the arguments of iptables' extensions.

use std::collections::BTreeMap;

use super::verdict::{Action, Chain, Rule, Test};

pub(super) fn chains(saved: &str) -> BTreeMap<String, Chain> {
    let mut chains = BTreeMap::<_, Chain>::new();
    for line in saved.lines() {
        // Only comments and log prefixes are quoted.
        let line = line.replace("\\\\", "").replace("\\\"", "");
        let words: Vec<_> = line
            .split('"')
            .step_by(2)
            .flat_map(str::split_whitespace)
            .collect();
        match words.as_slice() {
            ["-A", name, words @ ..] => chains
                .entry((*name).to_owned())
                .or_default()
                .rules
                .extend(rule(words)),
            [name @ (":INPUT" | ":FORWARD"), policy, ..] => {
                let chain = chains.entry(name[1..].to_owned()).or_default();
                chain.hook = name[1..].to_lowercase();
                chain.drops_by_default = *policy == "DROP";
            }
            _ => {}
        }
    }
    chains
}

fn rule(words: &[&str]) -> Option<Rule> {
    let end = words.iter().position(|word| matches!(*word, "-j" | "-g"))?;
    let action = match (words[end], *words.get(end + 1)?) {
        (_, "ACCEPT") => Action::Accept,
        (_, "DROP" | "REJECT") => Action::Drop,
        (_, "RETURN") => Action::Return,
        ("-g", chain) => Action::Goto(chain.into()),
        (_, chain) => Action::Jump(chain.into()),
    };
    let tests = (0..end).filter(|&at| words[at].starts_with('-')).map(|at| {
        (
            test(words[at], words[at + 1]),
            words[..at].last() != Some(&"!"),
        )
    });
    Some(Rule {
        tests: tests.collect(),
        action,
    })
}

fn test(option: &str, value: &str) -> Test {
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    match option {
        "-i" => Test::From(vec![value.replace('+', "*")]),
        "-o" => Test::To(vec![value.replace('+', "*")]),
        "-p" => Test::Protocol(vec![value.into()]),
        "--dport" | "--dports" => Test::Port(value.split(',').filter_map(range).collect()),
        "--physdev-is-bridged" => Test::Bridged,
        "--ctstate" | "--state" => Test::Constant(value.contains("NEW")),
        "--dst-type" => Test::Constant(value.contains("LOCAL")),
        "--mark" => Test::Constant(value.starts_with("0x0")),
        "-m" | "--comment" => Test::Constant(true),
        _ => Test::Unknown,
    }
}
