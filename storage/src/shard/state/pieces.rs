//! A part that comes in pieces: held back until the last one is here, then stored whole under one lock.
//!
//! The pieces of one part follow each other in the log, because its leader queues them together. So one part at a time is held,
//! and one that was given up goes when the next begins, at the latest with the memtable. What is held is in no figure by which
//! writes wait for memory: no flush would make it less.

use super::*;

impl State {
    pub(in crate::shard) fn piece(&mut self, index: LogIndex, piece: &Piece) -> Outcome {
        self.begin(index);
        // Each piece is asked: what changes the answer for an earlier one lets go of it.
        if let Some(outcome) = self.outcome_without_storing(index, &piece.part) {
            return outcome;
        }
        if piece.number == 0 {
            self.pieces.clear();
        }
        // By its arrival a part that is sent again is told from the try before.
        let try_of = |part: &WritePart| (part.origin, part.sequence, part.arrived);
        let follows = self.pieces.last().is_none_or(|last| try_of(last) == try_of(&piece.part));
        if !follows || self.pieces.len() != piece.number as usize {
            return Outcome::Ignored;
        }
        self.pieces.push(piece.part.clone());
        if piece.number + 1 < piece.count {
            return Outcome::Done;
        }
        let pieces = std::mem::take(&mut self.pieces);
        let batches: Vec<&PointBatch> = pieces.iter().flat_map(|piece| &piece.batches).collect();
        self.active.insert(&batches);
        self.stored(&piece.part, batches.iter().map(|batch| batch.rows()).sum())
    }
}
