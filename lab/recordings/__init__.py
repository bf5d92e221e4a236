"""Record real servers' metrics beside what their clients measured."""
