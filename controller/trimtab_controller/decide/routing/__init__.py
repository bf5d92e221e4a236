"""Which share of the new requests each instance gets: weights by capacity, less for those that are behind or ejected."""
