# A guest in one sector, for tests that cannot wait for a Linux to boot. In rounds it reads 64 sectors and 64 pages,
# each of which must carry the number of the round before, and writes them with the number of this one. Over the
# serial port it says `B` when it boots, `.` after each round, `E` where something was not as written. It powers off
# when asked to or told `O`, resets its machine when told `R`, and panics when told `P`.
# If it has a virtio network card, it is a driver that can
# announce itself; told `U`, it resets the card, as a driver does that lets go of it. With GROWS, each round also
# writes its number to the next 64 KiB of the disk's first GiB, and checks that of the round before.
# Without BUSY it takes only every ninth sector and page, and rests after each: the BIOS needs much CPU time for a sector.

	.set SECTORS, 64
	.set STRIDE, 9
	.set BUFFER, 0x8000
	.set PAGES, 0x2000		# segment
	.set SERIAL, 0x3f8
	.set SERIAL_STATUS, 0x3fd
	.set KEYBOARD, 0x64
	.set RESET, 0xfe
	.set PVPANIC, 0x505
	.set PANICKED, 1
	.set PM1_STATUS, 0x600		# of the q35's power management, as SeaBIOS sets it up
	.set PM1_ENABLE, 0x602
	.set PM1_CONTROL, 0x604
	.set POWER_BUTTON, 0x100
	.set SLEEP_ENABLE, 0x2000	# into S5: off
	.set FIND_DEVICE, 0xb102	# functions of the PCI BIOS
	.set READ_CONFIG, 0xb10a
	.set BAR_0, 0x10
	.set FEATURES, 4		# registers of a virtio card
	.set STATUS, 18
	.set DRIVER, 3			# the guest knows the card and has a driver
	.set CAN_ANNOUNCE, 0x230000	# GUEST_ANNOUNCE, with the two features that it needs

	.code16
	.globl _start
_start:	xorw %ax, %ax
	movw %ax, %ds
	movw %ax, %ss
	movw $0x7c00, %sp
	movb %dl, drive
	movw $PM1_ENABLE, %dx
	movw $POWER_BUTTON, %ax
	outw %ax, %dx
	movw $FIND_DEVICE, %ax
	movw $0x1000, %cx		# virtio-net
	movw $0x1af4, %dx
	xorw %si, %si
	int $0x1a
	jc booted
	movw $READ_CONFIG, %ax
	movw $BAR_0, %di
	int $0x1a
	andb $0xfc, %cl			# the other bits are the kind of the address
	movw %cx, card
	movb $DRIVER, %al
	call card_status
	movw card, %dx
	addw $FEATURES, %dx
	movl $CAN_ANNOUNCE, %eax
	outl %eax, %dx
booted:	movb $'B', %al
	call say

round:	incl number
	movl $1, lba
sector:	movw $PM1_STATUS, %dx
	inw %dx, %ax
	testw $POWER_BUTTON, %ax
	jnz off
	movw $SERIAL_STATUS, %dx
	inb %dx, %al
	testb $1, %al
	jz work
	movw $SERIAL, %dx
	inb %dx, %al
	cmpb $'U', %al
	je unplug
	cmpb $'O', %al
	je off
	cmpb $'P', %al
	je panic
	cmpb $'R', %al
	jne work
	movb $RESET, %al
	outb %al, $KEYBOARD
	hlt

work:
	movw lba, %ax
	shlw $8, %ax
	addw $PAGES, %ax
	movw %ax, %es
	movl number, %ecx
	decl %ecx
	jz write			# of the first round: nothing was written before it
	cmpl %ecx, %es:0
	jne fault
	movb $0x42, %ah
	call disk
	jc fault
	movl number, %ecx
	decl %ecx
	cmpl %ecx, BUFFER
	jne fault
	movl lba, %eax
	cmpl %eax, BUFFER + 4
	jne fault

write:	movl number, %ecx
	movl %ecx, %es:0
	movl %ecx, BUFFER
	movl lba, %eax
	movl %eax, BUFFER + 4
	movw $0x4300, %ax
	call disk
	jc fault
next:
.ifdef BUSY
	incl lba
.else
	addl $STRIDE, lba
	sti
	hlt				# until the next tick of the timer
.endif
	cmpl $SECTORS, lba
	jbe sector
.ifdef GROWS
	movl number, %ecx
	decl %ecx
	jz grow
	movb $0x42, %ah
	call far
	cmpl %ecx, BUFFER
	je grow
	movb $'E', %al
	call say
grow:	movl number, %ecx
	movl %ecx, BUFFER
	movw $0x4300, %ax
	call far
.endif
	movb $'.', %al
	call say
	jmp round

fault:	movb $'E', %al
	call say
	jmp next

unplug:	xorb %al, %al
	call card_status
	movb $'U', %al
	call say
	jmp work

panic:	movw $PVPANIC, %dx
	movb $PANICKED, %al
	outb %al, %dx
	jmp panic

off:	movw $PM1_CONTROL, %dx
	movw $SLEEP_ENABLE, %ax
	outw %ax, %dx
	hlt
	jmp off

.ifdef GROWS
# As `disk`, on the sector of the round in %ecx.
far:	leal -1(%ecx), %edx
	andl $0x3fff, %edx
	incl %edx
	shll $7, %edx
	movl %edx, lba
.endif
# The function in %ah on the sector `lba`; carry where it failed.
disk:	pushw %es
	movb drive, %dl
	movw $packet, %si
	int $0x13
	popw %es
	ret

card_status:
	movw card, %dx
	addw $STATUS, %dx
	outb %al, %dx
	ret

say:	movw $SERIAL, %dx
	outb %al, %dx
	ret

	.balign 4
drive:	.byte 0
	.balign 4
number:	.long 0
card:	.word 0
	.balign 4
packet:	.byte 16, 0
	.word 1				# sectors
	.word BUFFER, 0
lba:	.quad 0

	.org 510
	.word 0xaa55
