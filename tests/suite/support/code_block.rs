//! Code blocks of the documentation.

use super::third_party::root;

pub(crate) struct CodeBlock {
    /// Title of the section that contains the block.
    pub(crate) section: String,
    /// The word after the opening fence.
    pub(crate) language: String,
    /// File that the line before the block names at its end, as in "Add to `app.py`:".
    pub(crate) file: Option<String>,
    /// Example that the line before the block links to at its end, as a path below `docs/examples`.
    pub(crate) example: Option<String>,
    pub(crate) text: String,
}

/// All blocks of a page, such as `docs/clients.md`.
pub(crate) fn code_blocks(page: &str) -> Vec<CodeBlock> {
    let page = std::fs::read_to_string(root().join(page)).expect("a page of the documentation");
    let mut blocks = Vec::new();
    let mut section = "";
    let mut paragraph = "";
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let text = lines.by_ref().take_while(|line| *line != "```");
            blocks.push(CodeBlock {
                section: section.to_owned(),
                language: language.to_owned(),
                file: named_file(paragraph),
                example: linked_example(paragraph),
                text: text.flat_map(|line| [line, "\n"]).collect(),
            });
            paragraph = "";
        } else if line.starts_with('#') {
            section = line.trim_start_matches(['#', ' ']);
            paragraph = "";
        } else if !line.is_empty() {
            paragraph = line;
        }
    }
    blocks
}

fn named_file(paragraph: &str) -> Option<String> {
    let (_, file) = paragraph.strip_suffix("`:")?.rsplit_once('`')?;
    Some(file.to_owned())
}

fn linked_example(paragraph: &str) -> Option<String> {
    let (_, path) = paragraph.strip_suffix("):")?.rsplit_once("](examples/")?;
    Some(path.to_owned())
}
