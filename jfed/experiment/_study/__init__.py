"""Runs a comparison at the sites that hold its tables: `jfed compare --listen` and `jfed site`.

    agreement        what server and sites agree on before they train, and the data that stand for the sites' rows
    first_exchange   how the server makes that agreement
    wire             the requests of a study, within those of `jfed.deploy`
    terms            what a run must be for sites to take part, and what both sides compare
    server           asks the sites
    states           the part of a method's state that a site needs to test
    site             answers, with its own table and its own copy of the study's file
    own_plan         what a site makes of that file
    connection       addresses, keys and certificates
    command          `jfed site`

Server and sites plan the same cells as a simulation does, on placeholders: rows that hold only their own number. So
they draw the same splits, cohorts and models, and a site replaces the placeholders of its client by its own rows.

Each request carries the agreement and the terms of its run. A site thus needs no session, and one that restarts, or
that Flower starts anew for each message, is checked as a new one is.
"""
