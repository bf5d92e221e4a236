"""Published concurrency limiters, reimplemented from their formulas and defaults, and updated once per period."""
