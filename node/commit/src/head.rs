//! Resolves `HEAD` from the files described in gitrepository-layout(5), so that a build does not require Git.

use std::fs;
use std::path::Path;

/// The commit of a checkout.
#[derive(Debug, Default)]
pub(crate) struct Head {
    pub(crate) commit: Option<String>,
    /// Existing files, at least one of which changes or disappears when the checkout leaves `commit`.
    pub(crate) inputs: Vec<String>,
}

impl Head {
    /// Reads the checkout whose top directory is `root`.
    pub(crate) fn read(root: &Path) -> Self {
        let mut head = Self::default();
        head.commit = head.resolve(root).as_deref().and_then(abbreviate);
        head
    }

    fn resolve(&mut self, root: &Path) -> Option<String> {
        let mut git_dir = root.join(".git");
        // In a linked worktree or a submodule, `.git` is a file.
        if let Some(link) = self.input(&git_dir) {
            git_dir = root.join(link.strip_prefix("gitdir: ")?);
        }
        let head = self.input(&git_dir.join("HEAD"))?;
        let Some(branch) = head.strip_prefix("ref: ") else {
            return Some(head);
        };
        if let Some(common) = self.input(&git_dir.join("commondir")) {
            git_dir.push(common);
        }
        if let Some(hash) = self.input(&git_dir.join(branch)) {
            return Some(hash);
        }
        // The next commit leaves `packed-refs` unchanged and creates a file, which Cargo cannot watch for. Only the reflog
        // reveals it, so without one the commit is omitted: it could become stale.
        self.input(&git_dir.join("logs").join(branch))?;
        let packed = self.input(&git_dir.join("packed-refs"))?;
        let mut refs = packed.lines().filter_map(|line| line.split_once(' '));
        let (hash, _) = refs.find(|(_, name)| *name == branch)?;
        Some(hash.to_owned())
    }

    /// Reads a file and records it as an input.
    fn input(&mut self, path: &Path) -> Option<String> {
        let bytes = fs::read(path).ok()?;
        self.inputs.push(path.to_str()?.to_owned());
        Some(String::from_utf8_lossy(&bytes).trim_end().to_owned())
    }
}

/// The first 8 digits of a hash, or `None` if it is not one. Git's default abbreviation of 7 digits is accepted.
pub(crate) fn abbreviate(hash: &str) -> Option<String> {
    let is_hash = hash.len() >= 7 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| hash[..hash.len().min(8)].to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "0123456789abcdef0123456789abcdef01234567\n";
    const ON_MAIN: &str = "ref: refs/heads/main\n";
    const PACKED: &str =
        "# pack-refs with: peeled\naaaaaaaaaa refs/heads/a/main\nbbbbbbbbbb refs/heads/main\n";

    /// Creates the files, and reads the checkout in the directory `src`.
    fn read(files: &[(&str, &str)]) -> Head {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        Head::read(&dir.path().join("src"))
    }

    fn watches(head: &Head, name: &str) -> bool {
        head.inputs.iter().any(|path| path.ends_with(name))
    }

    #[test]
    fn a_detached_head_is_the_commit() {
        let head = read(&[("src/.git/HEAD", HASH)]);
        assert_eq!(head.commit.as_deref(), Some("01234567"));
    }

    #[test]
    fn a_worktree_follows_its_branch_in_the_main_repository() {
        let head = read(&[
            ("src/.git", "gitdir: ../repo/worktrees/src\n"),
            ("repo/worktrees/src/HEAD", ON_MAIN),
            ("repo/worktrees/src/commondir", "../..\n"),
            ("repo/refs/heads/main", HASH),
            ("repo/packed-refs", PACKED),
        ]);
        assert_eq!(head.commit.as_deref(), Some("01234567"));
        assert!(watches(&head, "src/HEAD") && watches(&head, "refs/heads/main"));
    }

    #[test]
    fn a_packed_branch_is_used_only_if_the_next_commit_can_be_detected() {
        let files = [
            ("src/.git/HEAD", ON_MAIN),
            ("src/.git/packed-refs", PACKED),
            ("src/.git/logs/refs/heads/main", ""),
        ];
        let head = read(&files);
        assert_eq!(head.commit.as_deref(), Some("bbbbbbbb"));
        assert!(watches(&head, "logs/refs/heads/main"));
        assert_eq!(read(&files[..2]).commit, None);
    }

    #[test]
    fn an_enclosing_or_damaged_repository_gives_no_commit() {
        assert_eq!(read(&[(".git/HEAD", HASH), ("src/file", "")]).commit, None);
        for text in ["", "abc", "not a hash", ON_MAIN] {
            assert_eq!(read(&[("src/.git/HEAD", text)]).commit, None, "{text}");
        }
    }
}
