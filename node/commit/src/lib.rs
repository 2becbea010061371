//! Embeds the Git commit in the `godwit` binary.
//!
//! A build script would make Cargo rebuild the library and the tests of its package at every commit. With a macro, only
//! the target that calls it depends on Git's files.

mod head;

use std::env;
use std::path::PathBuf;

use proc_macro::TokenStream;

use self::head::{Head, abbreviate};

/// Takes precedence over the checkout. An empty value omits the commit.
const OVERRIDE: &str = "GODWIT_COMMIT";

/// Expands to the abbreviated commit, an `Option<&'static str>`.
///
/// The calling package must be directly below the repository's root. Higher directories are not searched, because a source
/// archive may be unpacked inside an unrelated repository.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let code = match env::var_os(OVERRIDE) {
        Some(value) => match value.to_str().and_then(abbreviate) {
            None if !value.is_empty() => format!(
                "compile_error!(\"{OVERRIDE} must be empty, or a commit hash of at least 7 hexadecimal digits\")"
            ),
            commit => expression(commit.as_deref(), &[]),
        },
        None => {
            let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
            let head = package.parent().map(Head::read).unwrap_or_default();
            expression(head.commit.as_deref(), &head.inputs)
        }
    };
    code.parse().expect("the generated code is valid")
}

/// The unused constants make rustc report the variable and the files to Cargo as inputs. They are not in the binary.
fn expression(commit: Option<&str>, inputs: &[String]) -> String {
    let mut constants = format!("const _: Option<&str> = option_env!({OVERRIDE:?});");
    for path in inputs {
        constants += &format!("const _: &[u8] = include_bytes!({path:?});");
    }
    format!("{{ {constants} {commit:?} }}")
}
