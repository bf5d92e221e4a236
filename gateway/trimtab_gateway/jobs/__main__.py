"""Start the jobs process. The picker runs this module."""

from trimtab_common.startup import defer_collections

if __name__ == "__main__":
    defer_collections()
    from trimtab_gateway.jobs.process import main

    main()
