"""Generators of the manual's reference pages. The pages are committed, so that a repository browser shows them."""
