"""Operations on keys: single ones, batches, ranges, transactions and watches."""
