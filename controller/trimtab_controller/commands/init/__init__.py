"""`trimtab init`: discover model servers, and write policies and an installation for them."""
