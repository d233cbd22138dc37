//! Ranked full-text search with BM25, English stemming and stop words.

use std::fmt;
use std::sync::Arc;

use bm25::{Embedder, EmbedderBuilder, Scorer};

use crate::{Documents, Match, ranked};

/// The assumed average number of terms in a document. A constant allows incremental updates.
const AVERAGE_TERMS: f32 = 24.0;

/// A full-text index that follows the documents which each search is given.
pub struct TextIndex {
    terms: Embedder,
    scorer: Scorer<Arc<str>>,
    indexed: Documents,
    /// The scorer keeps the terms of removed documents, so it is rebuilt after many removals.
    removals: usize,
}

impl Default for TextIndex {
    fn default() -> Self {
        Self {
            terms: EmbedderBuilder::with_avgdl(AVERAGE_TERMS).build(),
            scorer: Scorer::new(),
            indexed: Documents::new(),
            removals: 0,
        }
    }
}

impl TextIndex {
    /// Returns the documents that share a term with `query`, best first.
    pub fn search(&mut self, documents: &Documents, query: &str) -> Vec<Match> {
        self.update(documents);
        let matches = self.scorer.matches(&self.terms.embed(&words(query)));
        ranked(matches.into_iter().map(|found| Match { name: found.id, score: found.score }))
    }

    fn update(&mut self, documents: &Documents) {
        self.indexed.retain(|name, text| {
            let is_current = documents.get(name).is_some_and(|current| current == text);
            if !is_current {
                self.scorer.remove(name);
                self.removals += 1;
            }
            is_current
        });
        if self.removals > documents.len() {
            *self = Self::default();
        }

        for (name, text) in documents {
            if !self.indexed.contains_key(name) {
                self.scorer.upsert(name, self.terms.embed(&words(text)));
                self.indexed.insert(name.clone(), text.clone());
            }
        }
    }
}

impl fmt::Debug for TextIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextIndex").field("documents", &self.indexed.len()).finish_non_exhaustive()
    }
}

/// Splits identifiers such as `text.translate` and `web_search`, which Unicode treats as one word.
fn words(text: &str) -> String {
    text.replace(['.', '_', ':'], " ")
}

#[cfg(test)]
mod tests {
    use super::TextIndex;
    use crate::documents;

    fn names(index: &mut TextIndex, pairs: &[(&str, &str)], query: &str) -> Vec<String> {
        index.search(&documents(pairs), query).iter().map(|m| m.name.as_ref().to_owned()).collect()
    }

    #[test]
    fn search_ranks_stemmed_terms() {
        let pairs =
            [("a", "Reviews contracts"), ("b", "text.translate for contracts"), ("c", "Draws")];
        assert_eq!(names(&mut TextIndex::default(), &pairs, "translating a contract"), ["b", "a"]);
    }

    #[test]
    fn search_follows_changes_and_removals() {
        let mut index = TextIndex::default();
        assert_eq!(names(&mut index, &[("a", "maps"), ("b", "maps")], "map"), ["a", "b"]);
        assert!(names(&mut index, &[("a", "music")], "map").is_empty());
        assert_eq!(names(&mut index, &[("a", "music")], "music"), ["a"]);
    }
}
