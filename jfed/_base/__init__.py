"""What all parts of the kit share: records, marks, checks of arguments, named axes and the settings of a trace."""
