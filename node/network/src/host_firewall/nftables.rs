//! Reads filter tables from the JSON of `nft` (libnftables-json(5)).

use serde_json::Value;

use super::verdict::{Action, Rule, Table, Test};
use crate::ruleset::{Ruleset, text};

/// The tables of other programs that see IP packets.
pub(super) fn tables(ruleset: &Ruleset) -> Vec<Table> {
    let names = ruleset
        .each("table")
        .map(|table| (text(table, "family"), text(table, "name")));
    names
        .filter(|(family, name)| {
            matches!(*family, "ip" | "ip6" | "inet") && !ruleset.is_of_network(name)
        })
        .map(|(family, name)| table(ruleset, family, name))
        .collect()
}

fn table(ruleset: &Ruleset, family: &str, name: &str) -> Table {
    let is_inside =
        |object: &&Value| text(object, "family") == family && text(object, "table") == name;
    let mut table = Table {
        family: family.into(),
        name: name.into(),
        ..Table::default()
    };
    for found in ruleset
        .each("chain")
        .filter(is_inside)
        .filter(|chain| chain["type"] == "filter")
    {
        let chain = table.chains.entry(text(found, "name").into()).or_default();
        chain.hook = text(found, "hook").into();
        chain.drops_by_default = found["policy"] == "drop";
    }
    for found in ruleset.each("rule").filter(is_inside) {
        let chain = table.chains.entry(text(found, "chain").into()).or_default();
        chain.rules.extend(rules(items(&found["expr"])));
    }
    table
}

/// A verdict map becomes one rule for each element.
fn rules(statements: &[Value]) -> Vec<Rule> {
    let mut tests = Vec::new();
    for statement in statements {
        if let Some(action) = action(statement) {
            return vec![Rule { tests, action }];
        } else if let Some(found) = statement.get("match") {
            tests.extend(compare(&found["left"], text(found, "op"), &found["right"]));
        } else if let Some(map) = statement.get("vmap") {
            let rule = |pair: &Value| {
                // The elements of a named map are elsewhere.
                let (own, action) = match action(&pair[1]) {
                    Some(action) => (compare(&map["key"], "==", &pair[0]), action),
                    None => (vec![(Test::Unknown, true)], Action::Accept),
                };
                Rule {
                    tests: [tests.clone(), own].concat(),
                    action,
                }
            };
            return items(&map["data"]).iter().map(rule).collect();
        } else if statement.get("xt").is_some() || statement["limit"]["inv"] == true {
            tests.push((Test::Unknown, true));
        }
    }
    Vec::new()
}

fn action(statement: &Value) -> Option<Action> {
    let (name, arguments) = statement.as_object()?.iter().next()?;
    Some(match name.as_str() {
        "accept" => Action::Accept,
        "drop" | "reject" => Action::Drop,
        "xt" if arguments["name"] == "REJECT" => Action::Drop,
        "return" => Action::Return,
        "jump" => Action::Jump(text(arguments, "target").into()),
        "goto" => Action::Goto(text(arguments, "target").into()),
        _ => return None,
    })
}

fn compare(left: &Value, operator: &str, right: &Value) -> Vec<(Test, bool)> {
    let names: Vec<String> = items(right)
        .iter()
        .filter_map(Value::as_str)
        .map(Into::into)
        .collect();
    let is_known =
        matches!(operator, "==" | "!=" | "in") && !names.iter().any(|name| name.starts_with('@'));
    let test = match (
        text(&left["meta"], "key"),
        text(&left["ct"], "key"),
        text(&left["payload"], "field"),
    ) {
        _ if !is_known => Test::Unknown,
        ("iif" | "iifname", ..) => Test::From(names),
        ("oif" | "oifname", ..) => Test::To(names),
        ("l4proto", ..) | (.., "protocol" | "nexthdr") if !names.is_empty() => {
            Test::Protocol(names)
        }
        (_, "state" | "status", _) => Test::Constant(names.iter().any(|name| name == "new")),
        (.., "dport") => {
            let port = |value: &Value| u16::try_from(value.as_u64()?).ok();
            let range = |item: &Value| match item.get("range") {
                Some(ends) => Some(port(&ends[0])?..=port(&ends[1])?),
                None => Some(port(item)?..=port(item)?),
            };
            let ranges: Option<_> = items(right).iter().map(range).collect();
            ranges.map_or(Test::Unknown, Test::Port)
        }
        _ => Test::Unknown,
    };
    let mut tests = vec![(test, operator != "!=")];
    if let protocol @ ("tcp" | "udp" | "icmp" | "icmpv6") = text(&left["payload"], "protocol") {
        tests.push((Test::Protocol(vec![protocol.into()]), true));
    }
    tests
}

/// The elements of a set or a list, or the value itself.
fn items(value: &Value) -> &[Value] {
    let value = value.get("set").unwrap_or(value);
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}
