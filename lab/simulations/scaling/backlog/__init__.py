"""The workers of a Redis list, under Trimtab, KEDA and a fixed fleet."""
