//! Checks that the commands that the documentation names exist, and that its relative links
//! resolve.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::{Command, CommandFactory, Parser};

use super::repo_root;
use crate::cli::Cli;

#[test]
fn documented_commands_parse() {
    let mut checked = 0;
    for (page, text) in doc_pages() {
        for line in extract_commands(&text) {
            let words = split_words(&line);
            if let Err(error) = Cli::try_parse_from(&words) {
                panic!("{}: `{line}`\n{error}", page.display());
            }
            checked += 1;
        }
    }
    assert!(checked > 30, "only {checked} commands were found");
}

/// Unlike a line in a code block, a command in a sentence or a pipeline is often incomplete.
#[test]
fn mentioned_commands_and_flags_exist() {
    let mention = r"(?m)(?:`|^\s*|sudo |\$\(|\| |; |-- )warren((?: [^`\n|;)#>]+)+)";
    let mention = regex_lite::Regex::new(mention).unwrap();
    let mut root = Cli::command();
    root.build();
    let mut errors = Vec::new();
    for (page, text) in doc_pages() {
        for found in mention.captures_iter(&text.replace("\\\n", " ")) {
            // These are labels in the format of sealed secrets.
            let is_label = [" site key 1", " secret 1"].contains(&&found[1]);
            if !is_label && let Some(word) = find_unknown_word(&root, &split_words(&found[1])) {
                errors.push(format!(
                    "{}: `{word}` in `warren{}`",
                    page.display(),
                    &found[1]
                ));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    for line in ["group list", "groups remove g", "apply --purge"] {
        assert!(
            find_unknown_word(&root, &split_words(line)).is_some(),
            "{line}"
        );
    }
}

#[test]
fn mentioned_recipes_and_scripts_exist() {
    let recipe = regex_lite::Regex::new(r"(?m)(?:`|^)just ([a-z][a-z0-9-]*)").unwrap();
    let directories = r"\.ci|cluster-tests|docs|findings|grafana|helm|packaging|proto|sdk|src";
    let path =
        regex_lite::Regex::new(&format!(r"(?m)(?:`|^)((?:{directories})/[\w./-]+)[` \n]")).unwrap();
    let justfile = fs::read_to_string(repo_root().join("justfile")).unwrap();
    let recipes: Vec<_> = justfile
        .lines()
        .filter_map(|line| line.split([' ', ':']).next())
        .collect();
    let mut errors = Vec::new();
    for (page, text) in doc_pages() {
        let unknown_recipes = recipe
            .captures_iter(&text)
            .filter(|it| !recipes.contains(&&it[1]));
        let unknown_paths = path
            .captures_iter(&text)
            .filter(|it| !it[1].contains("NAME") && !repo_root().join(&it[1]).exists());
        for found in unknown_recipes.chain(unknown_paths) {
            errors.push(format!("{}: `{}`", page.display(), &found[1]));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// Returns the first subcommand or long flag in `words` that does not exist.
fn find_unknown_word(root: &Command, words: &[String]) -> Option<String> {
    let mut command = root;
    let mut expects_subcommand = true;
    for word in words.iter().take_while(|word| *word != "--") {
        let is_name = word.starts_with(|c: char| c.is_ascii_lowercase());
        if let Some(flag) = word.strip_prefix("--") {
            let name = flag.split('=').next();
            if !command.get_arguments().any(|arg| arg.get_long() == name) {
                return Some(word.clone());
            }
        } else if expects_subcommand && is_name && command.has_subcommands() {
            let Some(subcommand) = command.find_subcommand(word) else {
                return Some(word.clone());
            };
            command = subcommand;
            continue;
        }
        expects_subcommand = false;
    }
    None
}

#[test]
fn relative_links_resolve() {
    for (page, text) in doc_pages() {
        for link in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split_once(')'))
            .map(|(link, _)| link)
        {
            if link.starts_with("https://") {
                continue;
            }
            let (file, section) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                page.clone()
            } else {
                page.with_file_name("").join(file)
            };
            assert!(target.exists(), "{}: no `{link}`", page.display());
            if !section.is_empty() {
                let found = fs::read_to_string(&target)
                    .unwrap()
                    .lines()
                    .any(|line| heading_anchor(line) == section);
                assert!(found, "{}: no section `{link}`", page.display());
            }
        }
    }
}

fn doc_pages() -> Vec<(PathBuf, String)> {
    let root = repo_root();
    let named = [
        "README.md",
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "cluster-tests/README.md",
        "cluster-tests/bench/README.md",
        "grafana/README.md",
        "helm/README.md",
        "helm/warren-gateway/README.md",
        "helm/warren-agent/README.md",
        "sdk/README.md",
        "CHANGELOG.md",
    ];
    let pages = named
        .into_iter()
        .map(|page| root.join(page))
        .chain(markdown_files(&root.join("docs")));
    pages
        .map(|page| (page.clone(), fs::read_to_string(page).unwrap()))
        .collect()
}

fn markdown_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| {
        if path.is_dir() {
            markdown_files(&path)
        } else {
            vec![path]
        }
    });
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

/// Returns the `warren` commands in a page's code blocks, without leading variable assignments.
fn extract_commands(text: &str) -> Vec<String> {
    let text = text.replace("\\\n", " ");
    let blocks = text.split("```").skip(1).step_by(2);
    let lines = blocks.flat_map(str::lines).map(str::trim);
    let bare = lines.map(|line| {
        let mut rest = line;
        while let Some((word, after)) = rest.split_once(' ')
            && word
                .split_once('=')
                .is_some_and(|(name, _)| name.chars().all(|c| c.is_ascii_uppercase() || c == '_'))
        {
            // A quoted value may contain spaces.
            rest = match word.split_once("='") {
                Some(_) if !word.ends_with('\'') => {
                    after.split_once("' ").map_or("", |(_, after)| after)
                }
                _ => after.trim_start(),
            };
        }
        let rest = rest.split(" #").next().unwrap_or_default();
        rest.split(" > ").next().unwrap_or_default().to_owned()
    });
    // The Python examples assign to a variable with the same name.
    bare.filter(|line| line.starts_with("warren ") && !line.starts_with("warren = "))
        .collect()
}

/// Splits a command line into words. This only approximates shell quoting.
fn split_words(line: &str) -> Vec<String> {
    let word = regex_lite::Regex::new(r#"(?:'[^']*'|"[^"]*"|\S)+"#).unwrap();
    word.find_iter(line)
        .map(|word| word.as_str().trim_matches(['\'', '"']).to_owned())
        .collect()
}

/// Returns the link anchor of a Markdown heading, or an empty string for other lines.
fn heading_anchor(line: &str) -> String {
    let Some(title) = line
        .strip_prefix('#')
        .map(|rest| rest.trim_start_matches('#').trim())
    else {
        return String::new();
    };
    let kept = title.to_lowercase().replace(' ', "-");
    kept.chars()
        .filter(|c| c.is_alphanumeric() || *c == '-')
        .collect()
}
