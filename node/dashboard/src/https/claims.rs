//! Reads a user from a verified ID token, in the forms that providers use.

use std::collections::BTreeSet;

use godwit_api::OidcClaims;
use serde_json::Value;

use super::OidcOptions;

const GOOGLE: &str = "https://accounts.google.com";
/// The limit on a subject in OpenID Connect Core 1.0, section 2.
const MAX_NAME_BYTES: usize = 255;

/// Returns the user, or the reason for rejecting the login. `user_info` is called if the token lacks a claim.
pub(super) fn read(
    options: &OidcOptions,
    token: &Value,
    user_info: impl FnOnce() -> Value,
) -> Result<OidcClaims, String> {
    let subject = name(&token["sub"]).ok_or("the provider's ID token has an invalid subject")?;
    // Section 3.1.3.7: trusting another audience must not admit the tokens of another client.
    let is_shared = token["aud"].as_array().is_some_and(|all| all.len() > 1);
    if is_shared && !token["azp"].is_null() && token["azp"] != options.client_id {
        return Err("the provider's ID token was issued to another client".into());
    }
    let (domain, allowed) = (name(&token["hd"]), &options.hosted_domains);
    let is_allowed = |domain: &str| allowed.iter().any(|one| one.eq_ignore_ascii_case(domain));
    if !allowed.is_empty() && !domain.is_some_and(is_allowed) {
        return Err(format!(
            "this account is not managed by {}",
            allowed.join(" or ")
        ));
    }

    let claim = options.groups_claim.as_deref().unwrap_or("groups");
    let in_token = groups(token, claim);
    // Many providers put only the subject in the ID token. Section 5.3.2 requires the comparison.
    let info = (token["email"].is_null() || in_token.is_none()).then(user_info);
    let info = info
        .filter(|info| info["sub"] == subject)
        .unwrap_or_default();
    let source = if token["email"].is_null() {
        &info
    } else {
        token
    };
    let email = name(&source["email"]);
    // A personal Google account stays verified after its owner has lost the mailbox, as a former employee has.
    let is_authority = options.issuer != GOOGLE
        || domain.is_some()
        || email.is_some_and(|email| email.ends_with("@gmail.com"));
    Ok(OidcClaims {
        issuer: options.issuer.clone(),
        subject: subject.into(),
        email: email.map(Into::into),
        is_email_verified: is_authority && is_verified(source),
        groups: in_token
            .or_else(|| groups(&info, claim))
            .unwrap_or_default(),
        // Entra ID does this above 200 groups.
        has_too_many_groups: !token["_claim_names"][claim].is_null(),
    })
}

/// Entra ID sends `xms_edov` instead of `email_verified`, and Cognito sends a string.
fn is_verified(claims: &Value) -> bool {
    let stated = match &claims["email_verified"] {
        Value::Null => &claims["xms_edov"],
        stated => stated,
    };
    stated.as_bool().unwrap_or(stated == "true")
}

/// Auth0's claims are URLs, which have dots. Keycloak nests its roles, and Zitadel's are the keys of an object.
fn groups(claims: &Value, claim: &str) -> Option<BTreeSet<String>> {
    let nested = || {
        claim
            .split('.')
            .try_fold(claims, |value, key| value.get(key))
    };
    let names: Vec<&str> = match claims.get(claim).or_else(nested)? {
        Value::String(one) => vec![one],
        Value::Array(all) => all.iter().filter_map(Value::as_str).collect(),
        Value::Object(all) => all
            .iter()
            .filter(|(_, value)| value.is_object())
            .map(|(key, _)| key.as_str())
            .collect(),
        _ => return None,
    };
    Some(names.into_iter().map(Into::into).collect())
}

fn name(claim: &Value) -> Option<&str> {
    claim.as_str().filter(|text| {
        (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.chars().any(char::is_control)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The options, the token's claims, the user info, and the verified address with the groups.
    const CASES: &str = r#"
        | "email":"a@x","email_verified":true,"groups":["b","/a",7] | | a@x /a b
        | "email":"a@x","email_verified":"true","groups":"one" | | a@x one
        | "email":"a@x","xms_edov":true | | a@x
        | "email":"a@x","xms_edov":true,"email_verified":false | |
        | "email":"a@x" | "sub":"u","email":"b@x","email_verified":true |
        | "email_verified":true | "sub":"u","email":"b@x" |
        | | "sub":"u","email":"a@x","email_verified":true,"groups":["g"] | a@x g
        | | "sub":"v","email":"a@x","email_verified":true,"groups":["g"] |
        | "aud":["godwit","api"],"azp":"godwit" | |
        | "aud":["godwit","api"],"azp":"api" | | rejected
        claim=realm.roles | "realm":{"roles":["r"]},"groups":["g"] | | r
        claim=https://x.example/g | "https://x.example/g":["r"] | | r
        claim=roles | "roles":{"r":{"1":"x"},"admin":false} | | r
        google | "email":"a@gmail.com","email_verified":true | | a@gmail.com
        google | "email":"a@x","email_verified":true,"hd":"x" | | a@x
        google | "email":"a@x","email_verified":true | |
        hd=X | "email":"a@x","email_verified":true,"hd":"x" | | a@x
        hd=x | "email":"a@x","email_verified":true | | rejected
        hd=x | "hd":"y" | | rejected"#;

    #[test]
    fn the_claims_of_each_provider_give_only_what_they_prove() {
        for case in CASES.lines().skip(1) {
            let cells: Vec<_> = case.split('|').map(str::trim).collect();
            let option = |name| cells[0].strip_prefix(name).map(String::from);
            let options = OidcOptions {
                issuer: if cells[0] == "google" { GOOGLE } else { "" }.into(),
                client_id: "godwit".into(),
                groups_claim: option("claim="),
                hosted_domains: option("hd=").into_iter().collect(),
                ..OidcOptions::default()
            };
            let object = |text| serde_json::from_str::<Value>(&format!("{{{text}}}")).unwrap();
            let mut token = object(cells[1]);
            token["sub"] = json!("u");
            let found = read(&options, &token, || object(cells[2])).map(|user| {
                let email = user.verified_email().map(String::from);
                Vec::from_iter(email.into_iter().chain(user.groups)).join(" ")
            });
            assert_eq!(found.as_deref().unwrap_or("rejected"), cells[3], "{case}");
        }
    }
}
