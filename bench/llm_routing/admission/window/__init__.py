"""Admission control beside none, in virtual time, on servers and traffic unlike those of the real-time benchmark."""
