//! Sorts names as people expect: `web-2` comes before `web-10`.

use std::cmp::Ordering;

use serde_json::Value;

/// Sorts `items` by name if all of them have one, else leaves them as they are.
pub(crate) fn sort(items: &mut [Value]) {
    let name = |item: &Value| item.get("name").and_then(Value::as_str).map(str::to_owned);
    if items.iter().all(|item| name(item).is_some()) {
        items.sort_by(|one, other| {
            let (one, other) = (
                name(one).unwrap_or_default(),
                name(other).unwrap_or_default(),
            );
            compare(&one, &other)
        });
    }
}

/// Compares numbers in names by value.
pub(crate) fn compare(one: &str, other: &str) -> Ordering {
    let parts = |text: &str| {
        let mut parts: Vec<(u128, String)> = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let digits = rest
                .find(|c: char| !c.is_ascii_digit())
                .unwrap_or(rest.len());
            let (number, after) = rest.split_at(digits);
            let words = after
                .find(|c: char| c.is_ascii_digit())
                .unwrap_or(after.len());
            let (word, after) = after.split_at(words);
            // Parts without a number come after those with one. A number that is too long counts as
            // text.
            parts.push((number.parse().unwrap_or(u128::MAX), word.to_owned()));
            rest = after;
        }
        parts
    };
    let (first, second) = (parts(one), parts(other));
    first.cmp(&second).then_with(|| one.cmp(other))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_are_in_the_order_of_people_and_what_has_none_stays() {
        let named = |names: &[&str]| {
            names
                .iter()
                .map(|name| json!({"name": name}))
                .collect::<Vec<_>>()
        };
        let mut items = named(&["web-10", "db", "web-2", "2nd", "web", "web-02", "10th"]);
        sort(&mut items);
        assert_eq!(
            items,
            named(&["2nd", "10th", "db", "web", "web-02", "web-2", "web-10"])
        );
        let events = vec![json!({"id": 2}), json!({"id": 1})];
        let mut items = events.clone();
        sort(&mut items);
        assert_eq!(items, events);
    }
}
