//! Exact nearest-neighbor search by cosine similarity.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{Documents, EmbedError, Embedder, Match, ranked};

/// Maximum number of documents in one call of the embedder.
const BATCH: usize = 32;

/// The embeddings of documents. A search compares the query with each of them.
#[derive(Debug, Default)]
pub struct VectorIndex {
    entries: BTreeMap<Arc<str>, Entry>,
}

#[derive(Debug)]
struct Entry {
    text: Arc<str>,
    /// The embedding, scaled to length 1.
    vector: Vec<f32>,
}

impl VectorIndex {
    /// Removes outdated embeddings and computes one batch of the missing ones. Returns whether the
    /// index is complete.
    ///
    /// # Errors
    ///
    /// Returns the error of the embedder.
    pub fn update(
        &mut self,
        documents: &Documents,
        embedder: &dyn Embedder,
    ) -> Result<bool, EmbedError> {
        self.entries.retain(|name, entry| documents.get(name) == Some(&entry.text));

        let missing = documents.iter().filter(|(name, _)| !self.entries.contains_key(*name));
        let batch: Vec<_> = missing.take(BATCH).collect();
        if !batch.is_empty() {
            let texts: Vec<&str> = batch.iter().map(|&(_, text)| &**text).collect();
            for ((name, text), vector) in batch.into_iter().zip(embedder.embed(&texts)?) {
                let entry = Entry { text: text.clone(), vector: normalized(vector) };
                self.entries.insert(name.clone(), entry);
            }
        }
        Ok(self.entries.len() == documents.len())
    }

    /// Returns all indexed documents, the most similar to the embedding `query` first.
    ///
    /// # Errors
    ///
    /// Fails if the model's vectors have changed their length. The index is then cleared, so that the
    /// next update rebuilds it.
    pub fn search(&mut self, query: Vec<f32>) -> Result<Vec<Match>, EmbedError> {
        let query = normalized(query);
        if self.entries.values().any(|entry| entry.vector.len() != query.len()) {
            self.entries.clear();
            return Err(EmbedError("the model returned vectors of different lengths".to_owned()));
        }
        let scored = |(name, entry): (&Arc<str>, &Entry)| Match {
            name: name.clone(),
            score: dot(&entry.vector, &query),
        };
        Ok(ranked(self.entries.iter().map(scored)))
    }

    /// Returns the size of the stored vectors in bytes.
    pub fn bytes(&self) -> usize {
        self.entries.values().map(|entry| size_of_val(entry.vector.as_slice())).sum()
    }
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn normalized(mut vector: Vec<f32>) -> Vec<f32> {
    let length = dot(&vector, &vector).sqrt();
    for value in &mut vector {
        *value = if length.is_normal() { *value / length } else { 0.0 };
    }
    vector
}

#[cfg(test)]
mod tests {
    use super::VectorIndex;
    use crate::{EmbedError, Embedder, documents};

    /// Counts the letters `x` and `y`.
    #[derive(Debug)]
    struct Letters;

    impl Embedder for Letters {
        fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>, EmbedError> {
            let count = |text: &&str| ['x', 'y'].map(|c| text.matches(c).count() as f32).to_vec();
            Ok(texts.iter().map(count).collect())
        }
    }

    #[test]
    fn search_ranks_by_direction_and_follows_changes() -> Result<(), EmbedError> {
        let mut index = VectorIndex::default();
        assert!(index.update(&documents(&[("a", "xxxxyyyy"), ("b", "x"), ("c", "")]), &Letters)?);
        assert_eq!(&*index.search(vec![1.0, 0.0])?[0].name, "b");
        assert!(index.update(&documents(&[("a", "xxxxyyyy"), ("b", "y")]), &Letters)?);
        let found = index.search(vec![1.0, 0.0])?;
        assert_eq!((&*found[0].name, found.len()), ("a", 2));
        Ok(())
    }
}
