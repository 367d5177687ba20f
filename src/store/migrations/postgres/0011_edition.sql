-- Only SQLite needs this step: see sql/lists.rs. Later steps keep the same numbers in both databases.
SELECT 1;
